//! `member`: cluster membership.

use clap::Subcommand;
use quorate_coord_api::{
    pb::etcdserverpb::{
        Member, MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
        ResponseHeader,
    },
    support::input,
};
use serde_json::{Value, json};

use super::{
    Common, nodes,
    output::{self, header_json},
};
use crate::Result;

const EXAMPLES: &str = "\
Specify a member by its id or name, as shown by `quorate member list`.

Examples:
  quorate member list
  quorate member list --json | jq -r '.members[].client_urls[]'
  quorate member add quic://10.0.0.4:2380 --learner
  quorate member promote 4                 make the learner a voter
  quorate member update 4 https://10.0.0.5:2380
  quorate member remove 4";

/// `quorate member`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct MemberCommand {
    #[command(subcommand)]
    what: Action,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List all members
    List,
    /// Add a member
    Add {
        /// Peer URLs of the new member
        #[arg(required = true, value_name = "PEER_URL")]
        peer_urls: Vec<String>,
        /// Add it as a learner (non-voting member)
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member
    Remove {
        /// Member id or name
        member: String,
    },
    /// Change a member's peer URLs
    Update {
        /// Member id or name
        member: String,
        /// New peer URLs
        #[arg(required = true, value_name = "PEER_URL")]
        peer_urls: Vec<String>,
    },
    /// Promote a learner to a voter
    Promote {
        /// Member id or name
        member: String,
    },
}

impl MemberCommand {
    /// Runs the subcommand and prints the resulting members.
    pub(crate) async fn run(self) -> Result {
        let Self { what, common } = self;
        let client = common.client()?;
        let find = async |wanted: &str| -> Result<u64> {
            nodes::find(&nodes::members(&client).await?.members, wanted).map(|member| member.id)
        };
        match what {
            Action::List => {
                let answer = nodes::members(&client).await?;
                show(common.json, answer.header.as_ref(), None, &answer.members)
            }
            Action::Add { peer_urls, learner } => {
                let request = MemberAddRequest { peer_ur_ls: urls(&peer_urls), is_learner: learner };
                let answer = client.run(request).await?;
                show(common.json, answer.header.as_ref(), answer.member.as_ref(), &answer.members)
            }
            Action::Remove { member } => {
                let answer = client.run(MemberRemoveRequest { id: find(&member).await? }).await?;
                show(common.json, answer.header.as_ref(), None, &answer.members)
            }
            Action::Update { member, peer_urls } => {
                let request = MemberUpdateRequest { id: find(&member).await?, peer_ur_ls: urls(&peer_urls) };
                let answer = client.run(request).await?;
                show(common.json, answer.header.as_ref(), None, &answer.members)
            }
            Action::Promote { member } => {
                let answer = client.run(MemberPromoteRequest { id: find(&member).await? }).await?;
                show(common.json, answer.header.as_ref(), None, &answer.members)
            }
        }
    }
}

/// Splits and normalizes lists of URLs. The server validates them.
fn urls(lists: &[String]) -> Vec<String> {
    lists.iter().flat_map(|list| input::items(list)).map(input::url).collect()
}

fn show(json: bool, header: Option<&ResponseHeader>, new: Option<&Member>, members: &[Member]) -> Result {
    if json {
        let mut shown = json!({
            "header": header_json(header),
            "members": members.iter().map(member_json).collect::<Vec<_>>(),
        });
        if let Some(new) = new {
            shown["member"] = member_json(new);
        }
        return output::print_json(&shown);
    }
    let mut rows = vec![["ID", "NAME", "PEER", "CLIENT", "LEARNER"].map(str::to_owned)];
    rows.extend(members.iter().map(|member| {
        let learner = if member.is_learner { "yes" } else { "no" };
        let [peer, client] = [&member.peer_ur_ls, &member.client_ur_ls].map(|urls| urls.join(","));
        [member.id.to_string(), member.name.clone(), peer, client, learner.to_owned()]
    }));
    let added = new.map_or_else(String::new, |new| format!("added: {}\n\n", new.id));
    output::print((added + &output::table(&rows)).as_bytes())
}

fn member_json(member: &Member) -> Value {
    json!({
        "id": member.id.to_string(),
        "name": member.name,
        "peer_urls": member.peer_ur_ls,
        "client_urls": member.client_ur_ls,
        "learner": member.is_learner,
    })
}

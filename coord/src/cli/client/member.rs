//! `member`: who the cluster consists of.

use clap::Subcommand;
use quorate_coord::pb::etcdserverpb::{
    Member, MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest, ResponseHeader,
};
use serde_json::{Value, json};

use super::{
    Common, nodes,
    output::{self, header_json},
};
use crate::{cli::Result, input};

const EXAMPLES: &str = "\
A member is named by its id or its name, as `quorate member list` shows them.

Examples:
  quorate member list
  quorate member list --json | jq -r '.members[].client_urls[]'
  quorate member add quic://10.0.0.4:2380 --learner
  quorate member promote 4                 the learner gets a vote
  quorate member update 4 https://10.0.0.5:2380
  quorate member remove 4";

/// `quorate member`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct MemberCommand {
    #[command(subcommand)]
    what: What,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Show all members
    List,
    /// Take in a new one
    Add {
        /// Where its peers will find it
        #[arg(required = true, value_name = "PEER_URL")]
        peer_urls: Vec<String>,
        /// Without a vote at first
        #[arg(long)]
        learner: bool,
    },
    /// Put one out
    Remove {
        /// Its id or name
        member: String,
    },
    /// Say where peers find one from now on
    Update {
        /// Its id or name
        member: String,
        /// Where its peers find it
        #[arg(required = true, value_name = "PEER_URL")]
        peer_urls: Vec<String>,
    },
    /// Give a learner a vote
    Promote {
        /// Its id or name
        member: String,
    },
}

impl MemberCommand {
    /// Does it, and shows who is there then.
    pub(crate) async fn run(self) -> Result {
        let Self { what, common } = self;
        let client = common.client()?;
        let find = async |wanted: &str| -> Result<u64> {
            nodes::find(&nodes::members(&client).await?.members, wanted).map(|member| member.id)
        };
        match what {
            What::List => {
                let answer = nodes::members(&client).await?;
                show(common.json, answer.header.as_ref(), None, &answer.members)
            }
            What::Add { peer_urls, learner } => {
                let request = MemberAddRequest { peer_ur_ls: urls(&peer_urls), is_learner: learner };
                let answer = client.run(request).await?;
                show(common.json, answer.header.as_ref(), answer.member.as_ref(), &answer.members)
            }
            What::Remove { member } => {
                let answer = client.run(MemberRemoveRequest { id: find(&member).await? }).await?;
                show(common.json, answer.header.as_ref(), None, &answer.members)
            }
            What::Update { member, peer_urls } => {
                let request = MemberUpdateRequest { id: find(&member).await?, peer_ur_ls: urls(&peer_urls) };
                let answer = client.run(request).await?;
                show(common.json, answer.header.as_ref(), None, &answer.members)
            }
            What::Promote { member } => {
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

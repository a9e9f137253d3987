//! Helpers for commands that address each node individually.

use quorate_coord_api::pb::etcdserverpb::{Member, MemberListRequest, MemberListResponse, ResponseHeader};
use quorate_coord_client::{Call, Client, Endpoint, Error, Result as Asked};

use super::report::{Report, ReportRequest};
use crate::{Failure, Result, escape::escape, failure::Context as _};

/// The status at an endpoint.
pub(crate) type Answer = (Endpoint, Asked<Report>);

/// Returns the status at each given endpoint, or of each cluster member if `cluster` is set.
pub(crate) async fn statuses(client: &Client, cluster: bool) -> Result<Vec<Answer>> {
    if !cluster {
        return Ok(ask_all(&clients(client, client.endpoints())?, &ReportRequest::Brief).await);
    }
    let list = members(client).await?;
    let (located, _given) = locate(client, &list).await?;
    let warn = |error: &Failure| eprintln!("warning: {}", escape(error.to_string()));
    Ok(located.into_iter().filter_map(|answer| answer.inspect_err(warn).ok()).collect())
}

/// Asks the members' client URLs and the given endpoints for their status. Returns where each member of `list`
/// answers, or else why it does not, and the answers at the given endpoints.
///
/// An answer counts only if it has the member's cluster and id. By default all members have the same URL, on loopback.
pub(crate) async fn locate(
    client: &Client,
    list: &MemberListResponse,
) -> Result<(Vec<Result<Answer>>, Vec<Answer>)> {
    let mut all = client.endpoints();
    let given = all.len();
    for endpoint in list.members.iter().filter_map(|member| endpoint(client, member).ok()) {
        if !all.contains(&endpoint) {
            all.push(endpoint);
        }
    }
    let mut answers = ask_all(&clients(client, all)?, &ReportRequest::Brief).await;
    let cluster = list.header.map_or(0, |header| header.cluster_id);
    let find = |member: &Member| {
        let check = |(at, answer): &Answer| {
            let checked =
                answer.clone().and_then(|it| check_sender(it.status.header, cluster, member.id).map(|()| it));
            (at.clone(), checked)
        };
        let own = endpoint(client, member).map(|own| answers.iter().find(|(at, _)| *at == own).map(check));
        let own = own.and_then(|own| own.ok_or_else(|| Failure::new("the request was cancelled")));
        if own.as_ref().is_ok_and(|(_, answer)| answer.is_ok()) {
            return own;
        }
        answers.iter().map(check).find(|(_, answer)| answer.is_ok()).map_or(own, Ok)
    };
    let located = list.members.iter().map(find).collect();
    answers.truncate(given);
    Ok((located, answers))
}

/// Checks that a response is from member `id` of `cluster`.
pub(crate) fn check_sender(header: Option<ResponseHeader>, cluster: u64, id: u64) -> Asked<()> {
    let ResponseHeader { cluster_id, member_id, .. } = header.unwrap_or_default();
    let other = match (cluster_id == cluster, member_id == id) {
        (true, true) => return Ok(()),
        (true, false) => format!("member {member_id}"),
        (false, _) => format!("a member of cluster {cluster_id:016x}"),
    };
    Err(Error::Unavailable(format!("{other} answers here in place of member {id}")))
}

/// Returns a client for each endpoint.
pub(crate) fn clients(
    client: &Client,
    endpoints: impl IntoIterator<Item = Endpoint>,
) -> Result<Vec<(Endpoint, Client)>> {
    endpoints.into_iter().map(|endpoint| Ok((endpoint.clone(), client.only(&endpoint)?))).collect()
}

/// Returns the member list of the first node that answers.
pub(crate) async fn members(client: &Client) -> Result<MemberListResponse> {
    Ok(client.run(MemberListRequest { linearizable: false }).await?)
}

/// Returns the first of a member's client URLs that the client can use: with TLS, one that has TLS.
pub(crate) fn endpoint(client: &Client, member: &Member) -> Result<Endpoint> {
    let mut found = Err(Failure::new(format!("member {} has no client URL: use --endpoints", member.id)));
    for url in &member.client_ur_ls {
        let usable = url.parse().and_then(|endpoint: Endpoint| client.only(&endpoint).map(|_| endpoint));
        found = usable.context(format_args!("the client URL of member {}", member.id));
        if found.is_ok() {
            break;
        }
    }
    found
}

/// Sends `request` to all nodes concurrently. Returns the responses in the order of `nodes`.
pub(crate) async fn ask_all<R: Call>(
    nodes: &[(Endpoint, Client)],
    request: &R,
) -> Vec<(Endpoint, Asked<R::Answer>)>
where
    R::Answer: 'static,
{
    let asked: Vec<_> = nodes
        .iter()
        .map(|(endpoint, client)| {
            let (client, request) = (client.clone(), request.clone());
            (endpoint, tokio::spawn(async move { client.run(request).await }))
        })
        .collect();
    let mut answers = Vec::new();
    for (endpoint, asked) in asked {
        if let Ok(answer) = asked.await {
            answers.push((endpoint.clone(), answer));
        }
    }
    answers
}

/// Formats an error without its endpoint prefix, for output that already names the endpoint.
pub(crate) fn why(endpoint: &Endpoint, error: &Error) -> String {
    let error = error.to_string();
    error.strip_prefix(&format!("{endpoint}: ")).map(str::to_owned).unwrap_or(error)
}

/// Finds a member by decimal id, by name, or by hexadecimal id as etcd prints it. etcd's ids are long, so a
/// short number is always decimal. Otherwise, repeating a `member remove` could remove a different member.
pub(crate) fn find<'a>(members: &'a [Member], wanted: &str) -> Result<&'a Member> {
    let id = quorate_coord_api::support::input::trim(wanted);
    let by_id = |member: &&Member| member.id.to_string() == id;
    let by_name = |member: &&Member| !member.name.is_empty() && member.name == wanted;
    let is_hex = id.len() > 8 || id.contains(|c: char| c.is_ascii_alphabetic());
    let by_hex = |member: &&Member| is_hex && u64::from_str_radix(id, 16) == Ok(member.id);
    let found = members.iter().find(by_id).or_else(|| members.iter().find(by_name));
    found.or_else(|| members.iter().find(by_hex)).ok_or_else(|| {
        let known: Vec<_> = members.iter().map(|member| format!("{} ({})", member.id, member.name)).collect();
        Failure::new(format!("no member matches {wanted}; the members are {}", known.join(", ")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_a_member_by_id_name_or_hexadecimal_id() {
        let member = |id, name: &str| Member { id, name: name.into(), ..Member::default() };
        let members = [member(1, "n1"), member(16, "1"), member(0x8e9e_05c5_2164_694d, "")];
        let id = |wanted| find(&members, wanted).map(|member| member.id);
        assert_eq!([id("1"), id("n1"), id("16")], [Ok(1), Ok(1), Ok(16)]);
        assert!(id("10").is_err());
        assert_eq!(id("8e9e05c52164694d"), Ok(members[2].id));
        let error = id("n9").unwrap_err().to_string();
        assert!(error.starts_with("no member matches n9; the members are 1 (n1), 16 (1), "), "{error}");
        assert!(id("").is_err());
    }
}

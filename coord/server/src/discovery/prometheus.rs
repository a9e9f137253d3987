//! Prometheus's HTTP service discovery: one target group for each instance that the caller may read.

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, request::Parts};
use quorate_coord_api::{
    Get,
    pb::command::Author,
    support::discovery::{Instance, check_name},
};
use quorate_coord_machine::Machine;
use serde_json::{Value, json};
use tonic::{Status, body::Body};

use super::record_malformed;
use crate::{
    auth::basic,
    context::{Context, Recency},
    http::pages::{ok, only_get, text},
};

/// The path of Prometheus's HTTP service discovery.
pub(crate) const PROMETHEUS_PATH: &str = "/discovery/prometheus";

/// The query parameters.
#[derive(Default)]
struct Filter {
    service: Option<String>,
    tag: Option<String>,
}

impl Filter {
    /// No valid name needs percent-decoding.
    fn parse(query: &str) -> Result<Self, String> {
        let mut filter = Self::default();
        for part in query.split('&').filter(|part| !part.is_empty()) {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let (slot, what) = match name {
                "service" => (&mut filter.service, "service name"),
                "tag" => (&mut filter.tag, "tag"),
                _ => return Err(format!("unknown parameter {name:?}: expected service or tag")),
            };
            check_name(what, value)?;
            if slot.replace(value.to_owned()).is_some() {
                return Err(format!("the parameter {name:?} is given twice"));
            }
        }
        Ok(filter)
    }
}

/// Serves [`PROMETHEUS_PATH`].
pub(crate) async fn prometheus(context: &Context, request: Request<Body>) -> Response<Body> {
    let (request, _unread) = request.into_parts();
    if request.method != Method::GET {
        return only_get();
    }
    let filter = match Filter::parse(request.uri.query().unwrap_or_default()) {
        Ok(filter) => filter,
        Err(why) => return text(StatusCode::BAD_REQUEST, why + "\n"),
    };
    match targets(context, &request, filter).await {
        Ok(groups) => ok("application/json", groups),
        Err(status) => basic::refusal(&status),
    }
}

/// The read is linearizable. If it fails, Prometheus keeps the targets that it has.
async fn targets(context: &Context, request: &Parts, filter: Filter) -> Result<Bytes, Status> {
    let _permit = context.admit()?;
    let caller = basic::caller(context, request, Recency::Linearizable).await?;
    let user = |machine: &Machine, author: &Author| machine.is_user(author).map(|()| author.clone());
    let author = context.read_as(&caller, false, user).await?;
    let (prefix, is_complete) = (context.service_prefix.clone(), filter.service.is_none());
    let keys = filter.service.map_or_else(|| prefix.to_string(), |service| format!("{prefix}{service}/"));
    let scan = move |machine: &Machine| {
        let (mut groups, mut malformed) = (Vec::new(), 0);
        for kv in machine.range(&Get::prefix(keys))?.kvs {
            let Ok(instance) = Instance::decode(&prefix, &kv.key, &kv.value) else {
                malformed += 1;
                continue;
            };
            let is_wanted = filter.tag.as_ref().is_none_or(|tag| instance.has_tag(tag));
            if is_wanted && machine.may_read(&author, &kv.key, &[]).is_ok() {
                groups.push(group(&instance).to_string());
            }
        }
        Ok((format!("[{}]\n", groups.join(",")), malformed))
    };
    let (groups, malformed) = context.scan(scan).await?;
    if is_complete {
        record_malformed(context, malformed);
    }
    context.response_budget.admit_body(groups.into()).await
}

fn group(instance: &Instance) -> Value {
    json!({
        "targets": [instance.address()],
        "labels": {
            "__meta_quorate_service": instance.service,
            "__meta_quorate_id": instance.id,
            // The outer commas let a regular expression match a tag in any position.
            "__meta_quorate_tags": format!(",{},", instance.tags.join(",")),
        },
    })
}

//! The web console at `/ui`.
//!
//! The console is a client of the JSON gateway, so it has the permissions of the user who logs in. `/ui/api/`
//! adds the logout, and the read-only data that the gateway lacks. Nothing here keeps state or runs between requests.

mod assets;
mod findings;
mod leases;
mod members;
mod node;

use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, header, request::Parts};
use quorate_coord_api::pb::command::{Author, LogOut, auth_change::Change};
use quorate_coord_machine::Machine;
use serde_json::{Value, json};
use tonic::{Status, body::Body, metadata::MetadataMap};

use super::{
    gateway::error_response,
    pages::{Pages, ok, only_get, text},
};
use crate::{
    auth::{Identity, caller::Caller},
    context::Context,
    status::no_leader,
};

/// Allows only the console's own files and requests, and no conversion of strings to markup or code.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

/// Serves `/ui` and every path below it.
pub(crate) async fn answer(pages: &Pages, request: Request<Body>) -> Response<Body> {
    let (request, _unread) = request.into_parts();
    let mut response = route(pages, &request).await;
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // Cached modules from before an upgrade must not be mixed with new ones.
        (header::CACHE_CONTROL, "no-store"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

async fn route(pages: &Pages, request: &Parts) -> Response<Body> {
    let path = request.uri.path();
    if request.method == Method::POST && path == "/ui/api/logout" {
        return json_response(Box::pin(log_out(&pages.context, request)).await);
    }
    if request.method != Method::GET {
        return only_get();
    }
    if let Some(name) = path.strip_prefix("/ui/api/") {
        // Boxed so that the router's future, which every gateway request allocates, stays small.
        return json_response(Box::pin(api(pages, name, request)).await);
    }
    match assets::find(path) {
        Some((content_type, content)) => ok(content_type, content),
        None => text(StatusCode::NOT_FOUND, "404 page not found\n"),
    }
}

fn json_response(result: Result<Value, Status>) -> Response<Body> {
    match result {
        Ok(value) => ok("application/json", value.to_string()),
        Err(status) => error_response(&status),
    }
}

/// Ends every token that the console has got for the caller's user, on all nodes.
async fn log_out(context: &Context, request: &Parts) -> Result<Value, Status> {
    let _admitted = context.admit()?;
    // Only the token counts. A browser presents its certificate for any page, which could then log its user out.
    let caller = Caller::new(&request.headers, Identity::default());
    let user = |machine: &Machine, author: &Author| machine.is_user(author).map(|()| author.user.clone());
    let name = context.read_as(&caller, false, user).await?;
    context.change(&caller, Change::LogOut(LogOut { name })).await?;
    Ok(json!({}))
}

/// Serves `/ui/api/NAME`. Like `Status` and `MemberList`, every endpoint requires a user.
async fn api(pages: &Pages, name: &str, request: &Parts) -> Result<Value, Status> {
    let context = &pages.context;
    // A node that has not reached a quorum since it started does not know the users.
    if !context.is_current() {
        return Err(no_leader());
    }
    let _admitted = context.admit()?;
    context.require_user(&rpc(request, ())).await?;
    match name {
        "status" => node::status(context, request).await,
        "traffic" => Ok(node::traffic(pages).await),
        "members" => members::list(context, request).await,
        "leases" => leases::leases(context, request).await,
        "locks" => leases::locks(context, request).await,
        "findings" => findings::list(pages, request).await,
        _ => Err(Status::not_found("quorate: the console has no such endpoint")),
    }
}

/// Builds a request to a local service, with the credentials of the HTTP request.
fn rpc<T>(request: &Parts, message: T) -> tonic::Request<T> {
    let metadata = MetadataMap::from_headers(request.headers.clone());
    tonic::Request::from_parts(metadata, request.extensions.clone(), message)
}

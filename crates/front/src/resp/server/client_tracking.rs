//! `CLIENT TRACKING`, `CACHING` and `TRACKINGINFO`.

use std::sync::Arc;

use bytes::Bytes;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::parse::{is, syntax_error};
use raftcache_core::types::{Reason, RespValue};

use crate::resp::action::{Action, PubSubAction};
use crate::resp::clients::{Client, peers, remote_redirects};
use crate::resp::session::Session;
use crate::resp::shared::Resp;
use crate::resp::tracking::{Tracking, TrackingMode, TrackingOptions, no_redirect_target};

pub(super) fn switch(resp: &Resp, session: &Session, args: &[Bytes]) -> Action {
    let current = session.tracking.as_ref().map(|tracking| &tracking.options);
    // `enable_tracking` asks the other node.
    let proxy = |id| {
        let has_no_owner = peers::owners(resp, &[id]).is_ok_and(|owners| owners.is_empty());
        (!has_no_owner).then(|| Arc::new(Client::unlisted(id)))
    };
    match TrackingOptions::parse(args, current, |id| resp.clients.find(id).or_else(|| proxy(id))) {
        Ok(Some(options)) => Action::PubSub(PubSubAction::Track(Box::new(options))),
        Ok(None) => Action::Switch(Box::new(|session| {
            session.tracking = None;
            RespValue::OK
        })),
        Err(error) => Action::Reply(error),
    }
}

pub(in crate::resp) async fn enable_tracking(
    resp: &Resp,
    session: &mut Session,
    options: TrackingOptions,
) -> RespValue {
    let (service, client) = (&resp.front.service, &session.registration.client);
    if !service.has_current_users() {
        return error_reply(&Reason::NotReady.into());
    }
    if let Some(proxy) = &options.redirect
        && resp.clients.find(proxy.id).is_none()
    {
        match remote_redirects::connect(resp, client, proxy).await {
            Ok(true) => {}
            Ok(false) => return no_redirect_target(),
            Err(error) => return error_reply(&error),
        }
    }
    let enabled = Tracking::enable(&mut session.tracking, &resp.relay, client, options);
    enabled.map_or_else(|error| error_reply(&error), |()| RespValue::OK)
}

pub(super) fn caching(session: &mut Session, answer: &Bytes) -> RespValue {
    let Some(tracking) = &mut session.tracking else {
        return RespValue::error(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or \
             OPTOUT mode enabled",
        );
    };
    let (answer, name, mode) = match answer {
        _ if is(answer, "yes") => ("YES", "OPTIN", TrackingMode::OptIn),
        _ if is(answer, "no") => ("NO", "OPTOUT", TrackingMode::OptOut),
        _ => return syntax_error(),
    };
    if tracking.options.mode != mode {
        return RespValue::error(format!(
            "ERR CLIENT CACHING {answer} is only valid when tracking is enabled in {name} mode."
        ));
    }
    tracking.is_caching_set = true;
    RespValue::OK
}

pub(super) fn info(session: &Session) -> RespValue {
    let state = session.registration.client.state().tracking;
    let (mut flags, mut prefixes) = (vec!["off"], Vec::new());
    if let Some(tracking) = &session.tracking {
        flags = match (tracking.options.mode, tracking.is_caching_set) {
            (TrackingMode::AllReads, _) => vec!["on"],
            (TrackingMode::Broadcast, _) => vec!["on", "bcast"],
            (TrackingMode::OptIn, false) => vec!["on", "optin"],
            (TrackingMode::OptIn, true) => vec!["on", "optin", "caching-yes"],
            (TrackingMode::OptOut, false) => vec!["on", "optout"],
            (TrackingMode::OptOut, true) => vec!["on", "optout", "caching-no"],
        };
        flags.extend(tracking.options.no_loop.then_some("noloop"));
        flags.extend(state.has_broken_redirect.then_some("broken_redirect"));
        prefixes.extend(tracking.options.prefixes.iter().cloned().map(RespValue::Bulk));
    }
    RespValue::Map(vec![
        (
            RespValue::text("flags"),
            RespValue::Set(flags.into_iter().map(RespValue::text).collect()),
        ),
        (RespValue::text("redirect"), RespValue::Integer(state.redirect_id())),
        (RespValue::text("prefixes"), RespValue::Array(prefixes)),
    ])
}

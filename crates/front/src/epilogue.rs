//! The work that a few operations need after the service has answered.

use raftcache_base::auth::{Authenticator, User};
use raftcache_core::types::{Database, Error, ShardOp};
use raftcache_service::Operation;

use crate::access::{Sender, audit};
use crate::admin::order_event::{OrderEvent, OrderFailure as _, OrderSummary};
use crate::admin::order_wording::clause;
use crate::socket::activity::Activity;

/// All kinds share one box, so that other operations test a single null pointer.
pub(crate) enum Epilogue<'a> {
    /// The operation may wait for a long time, and its user may lose the key meanwhile.
    Reauthorize(Operation),
    /// A flush is listed among the orders, because it explains an empty cache.
    ListFlush(OrderEvent<'a>),
}

impl<'a> Epilogue<'a> {
    #[inline]
    pub(crate) fn of(
        operation: &Operation,
        auth: &'a Authenticator,
        user: Option<&User>,
        activity: Option<&Activity>,
    ) -> Option<Box<Self>> {
        match operation {
            Operation::Shard(ShardOp::GetOrFill(_)) => Some(Self::of_waiting(operation)),
            Operation::Flush { database, slots } => {
                Some(Self::of_flush(*database, slots.is_some(), auth, user, activity))
            }
            _ => None,
        }
    }

    #[inline(never)]
    fn of_waiting(operation: &Operation) -> Box<Self> {
        Box::new(Self::Reauthorize(operation.clone()))
    }

    #[cold]
    fn of_flush(
        database: Option<Database>,
        is_local: bool,
        auth: &'a Authenticator,
        user: Option<&User>,
        activity: Option<&Activity>,
    ) -> Box<Self> {
        let scope = database.map_or("all databases".to_owned(), |it| format!("database {it}"));
        let text = format!("flush {scope}{}", clause(is_local, " in the node's slots"));
        let from = Sender { authorization: &[], activity }.requester();
        let origin = audit(auth.events(), user, from, &text);
        Box::new(Self::ListFlush(origin.begin(OrderSummary::new(text))))
    }

    /// Returns `error` unchanged.
    #[cold]
    pub(crate) fn fail(epilogue: &mut Option<Box<Self>>, error: Error) -> Error {
        if let Some(Self::ListFlush(event)) = epilogue.as_deref_mut() {
            event.set_outcome(error.explain());
        }
        error
    }

    /// `sender` is `None` if the caller checks the rights itself.
    pub(crate) async fn succeed(
        &mut self,
        auth: &Authenticator,
        sender: Option<Sender<'_>>,
    ) -> Result<(), Error> {
        match (self, sender) {
            (Self::Reauthorize(operation), Some(sender)) => {
                sender.authorize(auth, |rights| rights.check_operation(operation)).await?;
            }
            (Self::Reauthorize(_), None) => {}
            (Self::ListFlush(event), _) => event.succeed(),
        }
        Ok(())
    }
}

//! The category of each RPC, and the layer that checks it before a message is read.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::{BoxFuture, Either, FutureExt as _};
use http::{Extensions, HeaderMap, Request, Response};
use http_body_util::Limited;
use raftcache_core::acl::{Access, CopyRight, OrderRight};
use raftcache_core::types::limits::UNAUTHENTICATED_BYTES_MAX;
use raftcache_service::Execute;
use tonic::body::Body;
use tower_service::Service;

use super::alias;
use super::library_retries::early_status;
use crate::access::{Category, Sender, authorization};
use crate::socket::tracking::ConnectionHandle;

/// The category of a path such as `/cache.CacheService/Get`.
pub fn category(path: &str) -> Option<Category> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    Some(match service {
        "cache.CacheService" | alias::NAME => match method {
            "Get" | "Set" | "Delete" | "Inspect" | "Expire" | "Increment" | "IncrementFloat"
            | "Append" | "GetRange" | "SetRange" | "MultiGet" | "MultiSet" | "Batch" | "Scan"
            | "Size" | "Flush" | "Lock" | "Renew" | "Unlock" | "GetOrFill" | "Fill" | "Call"
            | "ReleaseFill" | "Pipeline" | "Watch" => Category::Data,
            "Routing" => Category::Connection,
            "Health" => Category::Probe,
            _ => return None,
        },
        "cache.AdminService" => match method {
            "AlarmList" | "UpgradeStatus" | "FollowStatus" | "ReplicasStatus" => Category::Monitor,
            "Status" => Category::Topology,
            "AlarmAck" | "NodeChange" | "LeaderTransfer" | "Rebalance" | "Check"
            | "SlotsChange" | "UpgradeFinish" | "Doctor" | "FollowStop" | "FollowPromote"
            | "ReplicasSet" => Category::OPERATE,
            "ControllerRecover" | "ShardRecover" => Category::RECOVER,
            "ShardRecoverRead" => Category::Admin(OrderRight::RECOVER.on_all_keys(Access::READ)),
            "EvictionSet" | "HotKeyConfigSet" | "LogLevel" => Category::CONFIGURE,
            "Backup" | "BackupBegin" | "BackupRead" | "BackupLibraries" | "BackupSettings"
            | "BackupComplete" | "BackupCut" | "BackupLog" | "BackupProgress" => {
                Category::Copy(CopyRight::Backup)
            }
            "Replicate" => Category::Copy(CopyRight::Follow),
            "LockList" => Category::Admin(OrderRight::LIST_LOCKS),
            "LockBreak" => Category::Admin(OrderRight::BREAK_LOCK),
            "HotKeys" => Category::OBSERVE,
            "ImportKeys" | "RestoreSettings" | "RestoreReserve" | "Restore" | "RestorePieces"
            | "RestoreCheck" | "VersionsRaise" => Category::RESTORE,
            "RestoreLibrary" => Category::Admin(
                OrderRight::like(&["restore", "set", "function|load"]).on_all_keys(Access::WRITE),
            ),
            "FollowStart" => Category::FOLLOW,
            _ => return None,
        },
        "grpc.health.v1.Health" => Category::Probe,
        "grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection" => {
            Category::Connection
        }
        _ => return None,
    })
}

pub(super) fn sender<'a>(headers: &'a HeaderMap, extensions: &'a Extensions) -> Sender<'a> {
    let activity = extensions.get::<ConnectionHandle>().map(|handle| &*handle.0);
    Sender { authorization: authorization(headers), activity }
}

/// Refuses a call whose sender lacks its category.
#[derive(Clone, Debug)]
pub(super) struct Guarded<I> {
    pub(super) service: Arc<dyn Execute>,
    pub(super) inner: I,
}

impl<I> Service<Request<Body>> for Guarded<I>
where
    I: Service<Request<Body>, Response = Response<Body>, Future: Send> + Clone + Send + 'static,
{
    type Response = Response<Body>;
    type Error = I::Error;
    type Future = Either<I::Future, BoxFuture<'static, Result<Response<Body>, I::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), I::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if sender(request.headers(), request.extensions()).is_unrestricted(self.service.auth()) {
            return Either::Left(self.inner.call(request));
        }
        let category = category(request.uri().path()).unwrap_or(Category::UNLISTED);
        if category == Category::Probe {
            let request =
                request.map(|body| Body::new(Limited::new(body, UNAUTHENTICATED_BYTES_MAX)));
            return Either::Left(self.inner.call(request));
        }
        // The call needs the service that was polled, and not its clone.
        let Guarded { service, mut inner } = std::mem::replace(self, self.clone());
        let (mut head, body) = request.into_parts();
        // An admin call checks it again when its message has arrived.
        head.extensions.insert(category);
        let call = async move {
            match sender(&head.headers, &head.extensions).admit(service.auth(), category).await {
                Ok(()) => inner.call(Request::from_parts(head, body)).await,
                // A stranger learns nothing of the routing table.
                Err(error) => {
                    Ok(early_status(&head.headers, &error, &Default::default()).into_http())
                }
            }
        };
        Either::Right(call.boxed())
    }
}

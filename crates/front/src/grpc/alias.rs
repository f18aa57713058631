//! `cache.CacheService` under the name `pb.CacheService` too, which other caches of this kind answer to:
//! their scripts for grpcurl work as they are. The messages are those of package `cache`.

use std::task::{Context, Poll};

use http::Request;
use http::uri::{PathAndQuery, Uri};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use raftcache_client::pb;
use tonic::server::NamedService;
use tower_service::Service;

/// The other name.
pub(super) const NAME: &str = "pb.CacheService";
/// Where the descriptor of the service is.
const FILE: &str = "cache.proto";

/// Calls `S`, which serves `cache.CacheService`.
#[derive(Clone, Debug)]
pub(super) struct Alias<S>(pub S);

impl<S> NamedService for Alias<S> {
    const NAME: &'static str = NAME;
}

impl<S: Service<Request<B>>, B> Service<Request<B>> for Alias<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> S::Future {
        if let Some(uri) = renamed(request.uri()) {
            *request.uri_mut() = uri;
        }
        self.0.call(request)
    }
}

/// `/pb.CacheService/Set` -> `/cache.CacheService/Set`; `None` if it is no such path.
fn renamed(uri: &Uri) -> Option<Uri> {
    let method = uri.path().strip_prefix('/')?.strip_prefix(NAME)?;
    let path = PathAndQuery::try_from(format!("/cache.CacheService{method}")).ok()?;
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(path);
    Uri::from_parts(parts).ok()
}

/// The interface for reflection, with the service under both names.
pub(super) fn descriptors() -> FileDescriptorSet {
    let mut set = FileDescriptorSet::decode(pb::FILE_DESCRIPTOR_SET)
        .expect("the descriptors were built with this program");
    let mut file = set.file.iter().find(|file| file.name() == FILE).cloned().unwrap_or_default();
    file.name = Some("pb.proto".to_owned());
    file.package = Some("pb".to_owned());
    file.dependency = vec![FILE.to_owned()];
    file.message_type.clear();
    file.enum_type.clear();
    // They name the classes of the other file.
    file.options = None;
    // Its places are those of the other file.
    file.source_code_info = None;
    file.service.retain(|service| NAME.ends_with(service.name()));
    set.file.push(file);
    set
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_of_the_service_changes() {
        let renamed = |uri: &str| renamed(&uri.parse().unwrap()).map(|uri| uri.to_string());
        let whole = renamed("http://localhost:8080/pb.CacheService/Set");
        assert_eq!(whole.as_deref(), Some("http://localhost:8080/cache.CacheService/Set"));
        assert_eq!(renamed("/cache.CacheService/Set"), None);
    }
}

//! Makes `object_store` retry the passing faults that S3 reports with status 400. The library decides by the status alone.

use http::StatusCode;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};

/// The request's body stalled, was cut short or changed on its way, or the server throttles. S3 has stored nothing.
const TRANSIENT_CODES: [&str; 5] =
    ["RequestTimeout", "RequestTimeoutException", "IncompleteBody", "BadDigest", "Throttling"];

/// The text of an element in the XML of an error reply.
pub(super) fn xml_element<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(&format!("<{name}>"))?;
    rest.split('<').next()
}

#[derive(Debug)]
pub(super) struct TransientFaultConnector;

impl HttpConnector for TransientFaultConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(TransientFaultService(ReqwestConnector::default().connect(options)?)))
    }
}

/// Gives a reply with one of the `TRANSIENT_CODES` the status 408, which the library retries.
#[derive(Debug)]
struct TransientFaultService(HttpClient);

#[tonic::async_trait]
impl HttpService for TransientFaultService {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = self.0.execute(request).await?;
        if response.status() != StatusCode::BAD_REQUEST {
            return Ok(response);
        }
        let (mut head, body) = response.into_parts();
        let body = body.bytes().await?;
        let text = String::from_utf8_lossy(&body);
        if xml_element(&text, "Code").is_some_and(|code| TRANSIENT_CODES.contains(&code)) {
            head.status = StatusCode::REQUEST_TIMEOUT;
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

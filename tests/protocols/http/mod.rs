//! The HTTP front end: over one real node, and through
//! nginx and HAProxy over three processes. Every call that is made here is held to `docs/openapi.json`.

mod alarms;
mod batch;
mod bodies;
mod browsers;
mod conditions;
mod documents;
mod event_stream;
mod generic_calls;
mod haproxy;
mod hot_key_routes;
mod idempotency;
mod key_lists;
mod keys;
mod lock_routes;
mod nginx;
mod node;
mod nodes;
mod pages;
mod readme;
mod shedding;
mod values;

use node::OneNode;
use raftcache_front::testing::openapi;

/// One node for all of it: what is served is what is documented, and all that is documented was
/// asked for.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_real_node_does_what_the_document_says() {
    let node = OneNode::start().await;
    values::all(&node).await;
    conditions::all(&node).await;
    batch::all(&node).await;
    idempotency::all(&node).await;
    keys::all(&node).await;
    generic_calls::an_absent_key_is_null(&node.http).await;
    key_lists::all(&node.http).await;
    lock_routes::all(&node.http).await;
    pages::all(&node).await;
    event_stream::lists_follows_and_resumes(&node.http).await;
    alarms::all(&node).await;
    nodes::all(&node).await;
    nodes::orders(&node).await;
    nodes::slots(&node).await;
    hot_key_routes::all(&node).await;
    shedding::breakers_are_closed(&node).await;
    openapi::nothing_else_is_served(&node.http).await;
    openapi::all_was_asked_for();
    node.stop().await;
}

/// A test for each function, on a node of its own.
macro_rules! on_one_node {
    ($($name:ident: $test:path;)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            let node = OneNode::start().await;
            $test(&node.http).await;
            node.stop().await;
        }
    )*};
}

on_one_node! {
    web_pages_are_refused_and_programs_are_not: browsers::all;
    an_increment_honours_its_condition: conditions::of_increments;
    a_condition_without_a_version_is_refused: conditions::of_what_has_no_version;
    a_post_needs_no_body: bodies::none_stands_for_an_empty_object;
    json_may_follow_a_byte_order_mark: bodies::a_byte_order_mark_is_skipped_before_json_only;
    versions_are_given_and_taken_as_strings: bodies::versions_are_strings_too;
}

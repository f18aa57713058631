//! An authenticator for tests.

use std::sync::{Arc, LazyLock};

use super::auth_settings::AuthSettings;
use super::authenticator::Authenticator;
use crate::metrics::Metrics;

impl Authenticator {
    /// For a service without a cluster around it.
    pub fn without_users() -> &'static Arc<Authenticator> {
        static OPEN: LazyLock<Arc<Authenticator>> = LazyLock::new(|| {
            let open = Authenticator::new(&AuthSettings::default(), &Metrics::new());
            open.install(Vec::new());
            open.confirm();
            Arc::new(open)
        });
        &OPEN
    }
}

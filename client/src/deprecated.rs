//! The names of the first release.

use crate::{CallMode, Client, Error, FillAnswer, GetOrFillOptions};

/// The old name of [`CallMode`].
#[deprecated(note = "use `CallMode`")]
pub type Door = CallMode;

/// The old name of [`FillAnswer`].
#[deprecated(note = "use `FillAnswer`")]
pub type Leased = FillAnswer;

/// The old name of [`GetOrFillOptions`].
#[deprecated(note = "use `GetOrFillOptions`")]
pub type LeaseOptions = GetOrFillOptions;

impl Client {
    /// The old name of [`Client::get_or_fill`].
    ///
    /// # Errors
    /// Fails as [`Client::get`] does.
    #[deprecated(note = "use `get_or_fill`")]
    pub async fn get_or_lease(
        &self,
        key: impl AsRef<[u8]>,
        options: GetOrFillOptions,
    ) -> Result<FillAnswer, Error> {
        self.get_or_fill(key, options).await
    }
}

//! Lists a tree in the order of an object store.

use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::error::Result;
use quarry_common::wire::meta::key_listing::{KeyPage, KeyQuery};
use quarry_common::wire::meta::{GatewayAnswer, GatewayRead};

impl Client {
    /// Returns a page of the files and directories below a directory, with their attributes and one extended attribute,
    /// in [key order](quarry_common::wire::meta::key_listing). This is one request, however many directories it covers.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `AccessDenied`; `Invalid` for a malformed query.
    pub async fn list_keys(&self, query: KeyQuery) -> Result<KeyPage> {
        let reply = self
            .gateway_read(GatewayRead::Keys(Box::new(query)))
            .await?;
        expect_reply!(reply, GatewayAnswer::Keys(page) => *page, "a page of keys")
    }
}

//! Goal: Rust programs that follow the documentation of version 0.13.0 still compile and work.
//!
//! Unlike the other files of this folder, this one has no checksum and may change.

mod client;
mod recipes;

use ticketlock_recipes::provider::LockConfig;
use ticketlock_recipes::{BackendType, format};
use ticketlock_released::setup::{self, Result, start_in_memory};

#[tokio::test(flavor = "multi_thread")]
async fn the_client_works() -> Result {
    client::run(&start_in_memory().endpoint).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_recipes_work() -> Result {
    recipes::run(&start_in_memory().endpoint).await
}

#[test]
fn a_configuration_that_only_names_servers_uses_them() -> Result {
    for (text, expected) in [
        (r#"{"endpoints": ["http://a:1"]}"#, BackendType::Remote),
        (r#"{"endpoints": ["http://a:1"], "mysql": {}}"#, BackendType::MySql),
        (
            r#"{"endpoints": ["http://a:1"], "provider": "mysql"}"#,
            BackendType::MySql,
        ),
        ("{}", BackendType::MySql),
    ] {
        assert_eq!(format::from_json::<LockConfig>(text)?.provider, expected, "{text}");
    }
    Ok(())
}

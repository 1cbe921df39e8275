//! Checks all parsers of texts: keys, owners, prefixes, page tokens, numbers of shards, and values on the command line.
//!
//! The rules for keys are implemented here a second time, independently of `requests`, so that a mistake in one of them is
//! detected.

use ticketlock::internals::config::limits::Limits;
use ticketlock::internals::config::values::{self, OnDisconnect, StoreUrl};
use ticketlock::internals::grpc::requests;
use ticketlock_core::sharding::{SHARDS_MAX, ShardCount};

/// Parses the text as every type of value.
pub(crate) fn run(text: &str) {
    let limits = Limits::default();
    check_names(text, &limits);
    check_page_tokens(text, &limits);
    check_shards(text);
    check_durations(text);
    check_other_values(text);
}

fn check_names(text: &str, limits: &Limits) {
    let has_no_control_characters = !text.chars().any(char::is_control);
    let (key_max, owner_max) = (limits.key_bytes_max, limits.owner_bytes_max);
    for (name, result, has_valid_length) in [
        ("key", requests::key(text, limits), (1..=key_max).contains(&text.len())),
        (
            "owner",
            requests::owner(text, limits),
            (1..=owner_max).contains(&text.len()),
        ),
        ("prefix", requests::prefix(text, limits), text.len() <= key_max),
    ] {
        assert_eq!(
            result.is_ok(),
            has_no_control_characters && has_valid_length,
            "{name} {text:?}"
        );
        assert!(
            result.is_ok_and(|it| *it == *text) || !(has_no_control_characters && has_valid_length),
            "{name} {text:?} was changed"
        );
    }
}

/// A page token contains the key from which it was created. Every other text that is accepted as a page token also belongs to
/// exactly one key.
fn check_page_tokens(text: &str, limits: &Limits) {
    if (1..=limits.key_bytes_max).contains(&text.len()) {
        let token = requests::to_page_token(text);
        let after = requests::page_token(&token, limits);
        assert_eq!(after.as_ref().map(Option::as_deref), Ok(Some(text)));
    }
    if let Ok(Some(after)) = requests::page_token(text, limits) {
        let token = requests::to_page_token(&after);
        assert!(token.eq_ignore_ascii_case(text), "{text:?} is parsed as {token}");
    }
}

fn check_shards(text: &str) {
    if let Some(count) = text.parse().ok().and_then(ShardCount::new) {
        let count = count.get();
        assert!(count.count_ones() == 1 && count <= SHARDS_MAX, "{count} shards");
    }
    let mut previous = 0;
    for count in (0..=10).filter_map(|power| ShardCount::new(1 << power)) {
        let shard = count.shard_of(text);
        assert!(shard < count.get(), "{text:?} in shard {shard}");
        // If the number of shards is doubled, each shard is split into two.
        assert_eq!(shard & (count.get() / 2).saturating_sub(1), previous, "{text:?}");
        previous = shard;
    }
}

fn check_durations(text: &str) {
    let span = values::parse_duration(text);
    let is_positive = span.as_ref().is_ok_and(|span| !span.is_zero());
    assert_eq!(values::parse_positive(text).is_ok(), is_positive, "{text:?}");
    let is_ttl = span
        .as_ref()
        .is_ok_and(|span| (100..=86_400_000).contains(&span.as_millis()));
    assert!(is_ttl || values::parse_ttl(text).is_err(), "{text:?}");
    if let Ok(span) = span {
        let formatted = humantime::format_duration(span).to_string();
        assert_eq!(values::parse_duration(&formatted), Ok(span), "{text:?} is {formatted}");
    }
}

fn check_other_values(text: &str) {
    if let Ok((name, value)) = values::parse_pair(text) {
        assert!(!name.contains('=') && format!("{name}={value}") == text, "{text:?}");
    }
    match values::parse_on_disconnect(text) {
        Ok(OnDisconnect::Release) => assert_eq!(text, "release"),
        Ok(OnDisconnect::Lease) => assert_eq!(text, "lease"),
        Ok(policy @ OnDisconnect::Grace(span)) => {
            let formatted = format!("grace={}", humantime::format_duration(span));
            assert_eq!(
                values::parse_on_disconnect(&formatted),
                Ok(policy),
                "{text:?} is {formatted}"
            );
        }
        Err(_) => {}
    }
    if let Ok(store) = values::parse_store(text)
        && text.trim() == text
        && text != "memory"
    {
        assert_eq!(values::parse_store_or_directory(text), Ok(store));
    }
    match values::parse_store(text) {
        Ok(StoreUrl::Memory) => assert!(["memory", "memory:"].contains(&text.trim()), "{text:?}"),
        Ok(StoreUrl::File(dir)) => {
            let formatted = format!("file:{}", dir.display());
            assert!(
                formatted.split_whitespace().collect::<String>() == text.split_whitespace().collect::<String>()
                    && !dir.as_os_str().is_empty(),
                "{text:?} is {formatted}"
            );
        }
        Ok(StoreUrl::Postgres(url) | StoreUrl::Etcd(url)) => assert_eq!(url.trim(), text.trim()),
        Err(_) => {}
    }
}

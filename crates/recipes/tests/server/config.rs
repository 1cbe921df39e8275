//! Tests of reading configurations, and of their checks before a connection is opened.

use std::time::Duration;

use ticketlock_recipes::locker::{Locker, LockerConfig};
use ticketlock_recipes::provider::LockConfig;
use ticketlock_recipes::{BackendType, Stores, StoresConfig, format};

#[test]
fn json_yaml_and_toml_are_equivalent() {
    let json =
        r#"{"backend": "file", "prefix": "app:", "default_ttl": "1m 30s", "retry_interval": "250ms", "dir": "locks"}"#;
    let yaml = "backend: file\nprefix: 'app:'\ndefault_ttl: 1m 30s\nretry_interval: 250ms\ndir: locks\n";
    let toml = "backend = 'file'\nprefix = 'app:'\ndefault_ttl = '1m 30s'\nretry_interval = '250ms'\ndir = 'locks'\n";
    let expected = LockerConfig {
        backend: BackendType::File,
        prefix: "app:".to_owned(),
        default_ttl: Duration::from_secs(90),
        retry_interval: Duration::from_millis(250),
        stores: StoresConfig {
            dir: Some("locks".into()),
            ..StoresConfig::default()
        },
        ..LockerConfig::default()
    };
    assert_eq!(format::from_json::<LockerConfig>(json).expect("JSON"), expected);
    assert_eq!(format::from_yaml::<LockerConfig>(yaml).expect("YAML"), expected);
    assert_eq!(format::from_toml::<LockerConfig>(toml).expect("TOML"), expected);
    let written = serde_json::to_string(&expected).expect("written");
    assert_eq!(
        format::from_json::<LockerConfig>(&written).expect("read again"),
        expected
    );
    let empty = format::from_yaml::<LockerConfig>("{}").expect("everything has a default");
    assert_eq!(empty, LockerConfig::default());
    assert_eq!(
        (empty.default_ttl.as_secs(), empty.retry_interval.as_millis()),
        (10, 100)
    );
}

/// The fields and defaults of the configurations that Go programs use. Durations may be in nanoseconds, as Go writes them.
#[test]
fn configurations_of_go_programs_are_accepted() {
    let text = r#"{"Provider": "redis", "DefaultTTL": 600000000000, "DefaultRetryCount": 5,
        "DefaultRetryDelay": 2000000000, "Redis": {"Addr": "cache:6380", "Password": "secret", "DB": 2},
        "MySQL": {"TableName": "custom_locks"}, "Etcd": {"Endpoints": ["a:2379"], "Username": "u", "Password": "p"}}"#;
    let config = format::from_json::<LockConfig>(text).expect("JSON");
    assert_eq!(config.provider, BackendType::Redis);
    assert_eq!(
        (config.default_ttl.as_secs(), config.default_retry_delay.as_secs()),
        (600, 2)
    );
    let stores = &config.stores;
    assert_eq!((stores.redis.addr.as_str(), stores.redis.db), ("cache:6380", 2));
    assert_eq!(stores.mysql.table_name, "custom_locks");
    assert_eq!(
        (stores.etcd.endpoints.len(), stores.etcd.username.as_deref()),
        (1, Some("u"))
    );
    assert!(!format!("{config:?}").contains("secret"));

    let default = format::from_yaml::<LockConfig>("{}").expect("everything has a default");
    assert_eq!(default, LockConfig::default());
    assert_eq!(
        (default.provider, default.default_ttl.as_secs()),
        (BackendType::MySql, 300)
    );
    assert_eq!(
        (default.default_retry_count, default.default_retry_delay.as_secs()),
        (3, 1)
    );
    assert_eq!(default.stores.mysql.table_name, "distributed_locks");
}

#[test]
fn errors_name_the_invalid_value() {
    for (text, words) in [
        (r#"{"default_ttl": 10}"#, vec!["10 has no unit", "10s"]),
        (r#"{"default_ttl": "10 parsecs"}"#, vec!["10 parsecs", "10s"]),
        (r#"{"retry_intervall": "1s"}"#, vec!["retry_intervall"]),
        (r#"{"redis": {"adress": "a"}}"#, vec!["adress", "addr"]),
        (r#"{"backend": 7}"#, vec!["string"]),
        ("{", vec!["JSON", "EOF"]),
    ] {
        let error = format::from_json::<LockerConfig>(text).expect_err(text).to_string();
        assert!(words.iter().all(|word| error.contains(*word)), "{text}: {error}");
    }
}

type Parser = fn(&str) -> Result<LockerConfig, ticketlock_recipes::ConfigError>;

/// Each parser, with a text whose fourth line sets FIELD of the section `redis` to VALUE.
const FORMATS: [(Parser, &str); 4] = [
    (
        format::from_json,
        "{\n\"default_ttl\": \"30S\",\n\"redis\": {\n\"FIELD\": VALUE,\n\"addr\": \"a\"},\n\"owner\": \"o\"\n}",
    ),
    (
        format::from_yaml,
        "# locks\ndefault_ttl: 30S\nredis:\n  FIELD: VALUE\n  addr: a\nowner: o\n",
    ),
    (
        format::from_yaml,
        "# locks\ndefault_ttl: 30S\n\nredis: {FIELD: VALUE, addr: a}\nowner: o\n",
    ),
    (
        format::from_toml,
        "default_ttl = '30S'\nowner = 'o'\n[redis]\nFIELD = VALUE\naddr = 'a'\n",
    ),
];

#[test]
fn errors_name_the_line_and_the_field() {
    for (parse, clean) in FORMATS {
        for text in [clean.to_owned(), format!("\u{feff}{}", clean.replace('\n', "\r\n"))] {
            let parse = |field, value: &str| parse(&text.replace("FIELD", field).replace("VALUE", value));
            let config = parse("db", "2").expect(&text);
            assert_eq!((config.stores.redis.db, config.default_ttl.as_secs()), (2, 30));
            for (field, value) in [("db", "\"many\""), ("db", "-1"), ("adress", "1"), ("password", "7")] {
                let error = parse(field, value).expect_err(&text).to_string();
                assert!(error.contains(&format!("line 4: redis.{field}: ")), "{text}: {error}");
            }
            parse("password", &"[".repeat(100_000)).expect_err("too deep");
            assert!(parse("db", &" ".repeat(17 << 20)).is_err_and(|error| error.to_string().contains("16 MiB")));
        }
    }
}

#[test]
fn paste_mistakes_in_toml_are_named() {
    for (text, expected) in [
        (
            "```toml\nowner = 'o'\n```\n",
            "line 1: this line is a Markdown code fence",
        ),
        (
            "[redis]\ndb =\u{a0}2\n",
            "line 2: column 5 has a no-break space (U+00A0)",
        ),
        (
            "default_ttl = '30s\u{200b}'",
            "line 1: default_ttl: the quoted text has a zero-width space",
        ),
    ] {
        let error = format::from_toml::<LockerConfig>(text).expect_err(text).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

/// A template whose variable is not set leaves such a field.
#[test]
fn an_empty_field_does_not_select_the_default_store() {
    for text in ["backend:", "endpoints:", "prefix:"] {
        let error = format::from_yaml::<LockerConfig>(text).expect_err(text).to_string();
        assert!(error.contains(&format!("{text} the value is missing")), "{error}");
    }
}

/// Errors do not contain excerpts of the configuration, which could contain a password.
#[test]
fn errors_contain_no_password() {
    let values = "tiger \"tiger *tiger !tiger &tiger @tiger %tiger {tiger} [tiger] a,tiger 90210 \"a\\\"tiger\" \"\\xtiger\" \"r://:tiger@a\"";
    for (parse, text) in FORMATS {
        let texts = values
            .split(' ')
            .map(|value| text.replace("FIELD", "password").replace("VALUE", value));
        let misplaced = ["tls", "db"].map(|field| text.replace("FIELD", field).replace("VALUE", "\"a\\\"tiger\""));
        for text in texts
            .chain(misplaced)
            .chain([text.replace("FIELD: VALUE", "password:tiger"), "\"tiger\"".to_owned()])
        {
            let shown = format!("{:?}", parse(&text));
            assert!(!shown.contains("tiger") && !shown.contains("90210"), "{text}: {shown}");
        }
    }
}

/// A configuration is checked before a connection is opened.
#[tokio::test]
async fn errors_name_the_invalid_field() {
    let refused = async |text: &str| {
        let config = format::from_yaml::<LockerConfig>(text).expect("YAML");
        config.build(&Stores::default()).await.expect_err(text).to_string()
    };
    for (text, field) in [
        ("prefix: ''", "prefix: "),
        ("prefix: dlock", "prefix: "),
        ("prefix: 'a:b:'", "prefix: "),
        ("default_ttl: 99ms", "default_ttl: 99ms"),
        ("default_ttl: 25h", "default_ttl: "),
        ("retry_interval: 0s", "retry_interval: "),
        ("backend: file", "dir: "),
        (
            "{backend: mysql, mysql: {table_name: 'locks; drop table users'}}",
            "mysql.table_name: ",
        ),
        (
            "{backend: postgres, postgres: {table_name: 1st}}",
            "postgres.table_name: ",
        ),
        ("{backend: redis, redis: {addr: 'http://a'}}", "redis.addr: "),
        (
            "{backend: redis, redis: {password: {file: /does/not/exist}}}",
            "redis.password: ",
        ),
        ("{backend: etcd, etcd: {endpoints: []}}", "etcd.endpoints: "),
        (
            "backend: oracle",
            "unknown backend \"oracle\"; expected one of remote, memory",
        ),
    ] {
        let error = refused(text).await;
        assert!(error.starts_with(field), "{text}: {error}");
    }
    let none = LockerConfig::build_optional(None, &Stores::default()).await;
    assert!(none.expect("nothing to configure").is_none());
}

/// Applications can use the interfaces as trait objects, and share them between threads.
#[test]
fn the_interfaces_are_object_safe() {
    fn assert_shareable<T: Send + Sync + ?Sized>() {}
    assert_shareable::<dyn Locker>();
    assert_shareable::<dyn ticketlock_recipes::provider::LockProvider>();
}

//! The items that the `ticketlock` binary, the tests, the tools, `ticketlock-migrate` and `ticketlock-recipes` need.
//! They can change in any release, so published crates that use them must depend on an exact version of this one.
//!
//! Each item has the same path here as inside the crate. List items, not modules, so that the compiler can find dead
//! code.

pub mod access {
    pub use crate::access::fuzz::fuzz_jwt;
    pub use crate::access::{Access, hash};

    pub mod change {
        pub use crate::access::change::AccessChange;
    }

    pub mod edit {
        pub use crate::access::edit::{AccessText, ID_DIGITS, ListedToken};
    }

    pub mod stored {
        pub use crate::access::stored::StoredEntries;
    }
}

pub mod config {
    pub use crate::config::{AdminAccess, ServerConfig, TlsFiles};

    pub mod limits {
        pub use crate::config::limits::{LimitValue, Limits};
    }

    pub mod toml_text {
        pub use crate::config::toml_text::{BYTES_MAX, read, read_bytes, with_lines, without_spans};
    }

    pub mod values {
        pub use crate::config::values::{
            OnDisconnect, StoreUrl, parse_duration, parse_on_disconnect, parse_pair, parse_positive, parse_store,
            parse_store_or_directory, parse_ttl,
        };
        #[cfg(feature = "cli")]
        pub use crate::config::values::{Period, Schedule};
    }
}

pub mod grpc {
    pub use crate::grpc::{Reloader, ServeError, Server};

    pub mod admin_requests {
        pub use crate::grpc::admin_requests::force_request;
    }

    pub mod admin_socket {
        pub use crate::grpc::admin_socket::AdminSocket;
    }

    pub mod audit {
        pub use crate::grpc::audit::AuditLog;
    }

    pub mod connection {
        pub use crate::grpc::connection::{Accepted, Listen, Peer};
    }

    pub mod requests {
        pub use crate::grpc::requests::{
            ValidatedRenewal, key, lock_request, owner, page_token, prefix, renew_item, renew_request, result_limit,
            take_lock, take_unlock, to_page_token, try_lock_request, unlock_request,
        };
    }

    pub mod server_info {
        pub use crate::grpc::server_info::server_info;
    }

    pub mod tls {
        pub use crate::grpc::tls::Tls;
    }
}

pub mod launch {
    pub use crate::launch::{
        ConfigReloader, Instance, LaunchError, ListenAddress, Listeners, OpenStore, StoreOptions, is_store_missing,
    };
}

pub mod service {
    pub use crate::service::{
        Clock, DetachProbe, IdSource, LockStream, LockUpdate, NoObserver, Observer, RenewedLease, Service, Session,
        StreamItem, WatchKind, WatchStream, unix_seconds,
    };
}

pub mod status {
    pub use crate::status::{ApiError, ErrorReason};
}

pub mod store {
    pub use crate::store::{
        AcquiredShard, BoxFuture, Commit, CommitCallback, HistoryQuery, JournalStore, Logins, MemoryStore, Role,
        SharedCredentials, Store, StoreError, StoreInfo, StoreLoad, StoreStatus, StoredAccess, StoredHistory,
        StoredPause,
    };

    pub mod etcd {
        pub use crate::store::etcd::{EtcdDriver, database, inspect, open};
    }

    pub mod file {
        pub use crate::store::file::{Conversion, OpenError, check, create, exists, inspect, open, resolve};
    }

    pub mod journal {
        pub use crate::store::journal::{
            Backup, CompareWithColdLoad, Database, DriverError, EntryHeader, EntryId, JournalContent, JournalDriver,
            JournalOptions, JournalStore, Journals, Partition, StoreIdentity, first_entry, fuzz_record, restored_entry,
        };
    }

    pub mod postgres {
        pub use crate::store::postgres::{PostgresDriver, database, inspect, open};
    }
}

pub mod sync {
    pub use crate::sync::{Handle, Mutex, Notify, watch};
}

pub mod system {
    pub mod clock {
        pub use crate::system::clock::{Clock, rfc3339, unix_seconds};
    }

    pub mod process {
        pub use crate::system::process::pid_space;
    }

    pub mod random {
        pub use crate::system::random::IdSource;
    }
}

pub mod telemetry {
    pub use crate::telemetry::Telemetry;

    #[cfg(feature = "cli")]
    pub mod logging {
        pub use crate::telemetry::logging::{FilterHandle, Log, LogFilter, LogFormat, init};
    }

    pub mod names {
        pub use crate::telemetry::names::{
            ALL, CERTIFICATE_EXPIRY, ISSUER_KEYS_AGE, JOB_FAILURE, JOB_OVERDUE, JOB_SUCCESS, MetricKind, PAGE_INFO,
            PARTITION_INFO, PARTITION_PREFIXES, STANDBY_READY, STORE_FREE,
        };
    }
}

pub mod text {
    pub use crate::text::{printable, printable_json, quoted_name, shown_key};
}

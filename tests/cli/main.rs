//! Tests of the command line, with the real program.
//!
//! `tests/load`, `tests/long` and `tests/supervisor` have the tests of `bench`, of `verify`, and of the processes of `lock`.

mod background_sync;
mod cancellations;
mod client_certificates;
mod colleagues;
mod configuration;
mod counter;
mod deadlocks;
mod default_store;
mod exit_status;
mod freezes;
mod help;
mod history;
mod host_names;
mod interruptions;
mod invited_rights;
mod jobs;
mod lock;
mod logs;
mod members;
mod mistakes;
mod options;
mod overdue;
mod oversized_input;
mod parsed_texts;
mod pasted_files;
mod periods;
mod permissions;
mod pools;
mod prefixes;
mod processes;
mod proxies;
mod record;
mod relative_paths;
mod restart;
mod revoke;
mod running;
mod self_signed;
mod setup;
mod store;
mod teams;
mod texts;
mod unlock;
mod usage_errors;
mod words;

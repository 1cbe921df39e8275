//! The subcommands that write the files of a server and of its clients: certificates, access tokens and settings.
//!
//! They only write what people can also write by hand. Each checks all that it can before its first change.

mod access_file;
mod access_store;
mod account;
mod certificates;
mod destination;
mod files;
pub mod init;
pub mod invite;
pub mod join;
mod layout;
pub mod new_token;
mod prompt;
mod running_server;
mod secret_output;
mod settings_file;

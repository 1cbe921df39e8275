//! The `--literal` option, and the checks that it turns off.

use ticketlock_client::Error;

use crate::cli::lookalikes::{job_id_mistake, key_mistake, prefix_mistake, wildcard_mistake};

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct LiteralArg {
    /// Accept a key, prefix or job ID that looks like a mistake, such as a wildcard, a list or an unexpanded variable.
    #[arg(long = "literal")]
    pub is_literal: bool,
}

impl LiteralArg {
    pub fn check_prefix(self, prefix: &str) -> Result<(), Error> {
        self.reject("prefix", prefix, prefix_mistake(prefix))
    }

    /// Checks the prefix of a command that only lists keys.
    pub fn check_listed_prefix(self, prefix: &str) -> Result<(), Error> {
        self.reject("prefix", prefix, wildcard_mistake(prefix))
    }

    /// `for_prefix` tells a user who meant several keys what to do instead.
    pub fn check_key(self, key: &str, for_prefix: &str) -> Result<(), Error> {
        let mistake = key_mistake(key).map(|mistake| format!("{mistake}. {for_prefix}"));
        self.reject("key", key, mistake.as_deref())
    }

    pub fn check_job_id(self, id: &str) -> Result<(), Error> {
        self.reject("--once", id, job_id_mistake(id).as_deref())
    }

    /// Fails if there is a `mistake` in the argument `name`, unless `--literal` is set.
    pub fn reject(self, name: &str, value: &str, mistake: Option<&str>) -> Result<(), Error> {
        match mistake {
            Some(mistake) if !self.is_literal => Err(Error::Argument(format!(
                "{name} {value:?}: {mistake}. If you mean exactly this text, add --literal"
            ))),
            _ => Ok(()),
        }
    }
}

//! The limit options of `ticketlock serve`, which are generated from [`Limits::DESCRIPTIONS`].

use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Command, FromArgMatches};
use ticketlock::internals::config::limits::{LimitValue, Limits};
use ticketlock::internals::config::values::parse_duration;

/// One option for each limit.
#[derive(Clone, Debug)]
pub struct LimitArgs(pub Limits);

impl clap::Args for LimitArgs {
    fn augment_args(mut command: Command) -> Command {
        let defaults = Limits::default();
        for (name, description) in Limits::DESCRIPTIONS {
            if let Some(default) = defaults.get(name) {
                command = command.arg(limit_option(name, description, default));
            }
        }
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for LimitArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut limits = Self(Limits::default());
        limits.update_from_arg_matches(matches)?;
        Ok(limits)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for (name, _) in Limits::DESCRIPTIONS {
            if let Some(value) = matches.get_one::<LimitValue>(name) {
                let changed = self.0.set(name, *value);
                changed.map_err(|error| clap::Error::raw(ErrorKind::ValueValidation, error))?;
            }
        }
        Ok(())
    }
}

fn limit_option(name: &'static str, description: &'static str, default: LimitValue) -> Arg {
    let parse = move |text: &str| {
        let value = match default {
            LimitValue::Time(_) => LimitValue::Time(parse_duration(text)?),
            LimitValue::Count(_) => LimitValue::Count(text.parse().map_err(|_| "must be a number".to_owned())?),
        };
        // Setting the value checks its range.
        match Limits::default().set(name, value) {
            Ok(()) => Ok(value),
            Err(error) => Err(error.to_string()),
        }
    };

    let value_name = match default {
        LimitValue::Time(_) => "DURATION",
        LimitValue::Count(_) => "NUMBER",
    };
    Arg::new(name)
        .long(name.replace('_', "-"))
        .env(format!("TICKETLOCK_{}", name.to_uppercase()))
        .value_name(value_name)
        .default_value(default.to_string())
        .value_parser(parse)
        .help(description.trim())
        .help_heading("Limits")
        .hide_short_help(true)
}

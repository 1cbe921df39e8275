//! The periods of `lock --every`, and their ids. Hosts with different releases must agree on these, so they never
//! change.

use jiff::Zoned;

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Period {
    Hour,
    Day,
    Week,
    Month,
}

impl Period {
    /// Returns the id of the period that contains this local time.
    pub fn id_at(self, time: &Zoned) -> String {
        let format = match self {
            // The offset tells apart the two hours with the same number at the end of summer time.
            Self::Hour => "%FT%H%:z",
            Self::Day => "%F",
            // A week that spans the turn of the year belongs to only one of the years (ISO 8601).
            Self::Week => "%G-W%V",
            Self::Month => "%Y-%m",
        };
        time.strftime(format).to_string()
    }
}

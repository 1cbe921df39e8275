//! The rules for what operators control: manual holds, freezes, pools and promotions. Each file adds methods to `Shard`.

mod freezes;
pub(super) mod manual;
mod pools;
mod promotions;

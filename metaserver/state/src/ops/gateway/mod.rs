//! The replicated state behind gateways. Only feature level 2 has it, so its errors need no frozen wording.

pub mod calls;
pub mod leases;
#[cfg(test)]
mod tests;

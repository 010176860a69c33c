//! Lock state that outlives a single request.

pub mod claims;
pub mod closes;

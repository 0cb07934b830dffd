//! Who may join the site: tokens, and expelled certificates.

pub(crate) mod expelled;
pub(crate) mod tokens;

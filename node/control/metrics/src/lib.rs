//! Internal to Sandkeeper: any release may change it.

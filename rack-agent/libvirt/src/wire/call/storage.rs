//! Procedures for storage pools and their volumes.

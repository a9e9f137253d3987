//! Tests of messaging.

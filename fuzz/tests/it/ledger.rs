//! Fuzzes a state machine from a property test.

use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, rng_seed: RngSeed::Fixed(1), ..Default::default() })]
    #[test]
    fn the_ledger_survives_any_schedule(bytes in vec(any::<u8>(), 0..2000)) {
        quorate_sim::Simulation::builder()
            .state_machine(quorate_fuzz::Ledger::default)
            .commands(|rng| vec![rng.below(4) as u8, rng.below(100) as u8])
            .fuzz(&bytes)?;
    }
}

//! Fuzzes a state machine in a simulated cluster.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    quorate_sim::Simulation::builder()
        .state_machine(quorate_fuzz::Ledger::default)
        .commands(|rng| vec![rng.below(4) as u8, rng.below(100) as u8])
        .fuzz(bytes)
        .unwrap();
});

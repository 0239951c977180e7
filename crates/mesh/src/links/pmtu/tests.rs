use proptest::prelude::*;

use super::*;
use crate::rng::SplitMix64;

const WAIT: Duration = Duration::from_millis(300);

/// A path with a given MTU, and the probes on it.
struct Bench {
    pmtu: Pmtu,
    takes: u16,
    now: Duration,
    probes: u32,
    /// The path MTU according to the local kernel, if it knows it.
    kernel: Option<u16>,
    /// Lost round trips, in percent.
    loss: u64,
    rng: SplitMix64,
}

impl Bench {
    fn new(ceiling: u16, takes: u16) -> Self {
        Self {
            pmtu: Pmtu::new(ceiling, 50),
            takes,
            now: Duration::from_secs(1),
            probes: 0,
            kernel: None,
            loss: 0,
            rng: SplitMix64::new(takes.into()),
        }
    }

    /// Runs a test if one is due. Returns how long that took.
    fn settle(&mut self) -> Duration {
        let start = self.now;
        if self.pmtu.next_test(VERIFY).is_some_and(|due| due <= start) {
            self.pmtu.begin();
        }
        while self.pmtu.due().is_some() {
            let mut lost = Vec::new();
            while let Some(due) = self.pmtu.due() {
                self.now = self.now.max(due);
                lost.extend(self.send());
            }
            if !lost.is_empty() {
                self.now += WAIT;
            }
            for size in lost {
                match self.passes() {
                    true => self.pmtu.unanswered(size, self.now),
                    false => self.pmtu.postpone(size),
                }
            }
        }
        self.now - start
    }

    /// Sends the probes that are due. Returns the lost ones.
    fn send(&mut self) -> Vec<u16> {
        let mut lost = Vec::new();
        for size in self.pmtu.take(self.now) {
            self.probes += 1;
            if self.kernel.is_some_and(|mtu| size > mtu - 50) {
                self.pmtu.refused(size, self.kernel, self.now);
            } else if size <= self.takes && self.passes() {
                self.pmtu.answered(size, self.now);
            } else {
                lost.push(size);
            }
        }
        lost
    }

    fn passes(&mut self) -> bool {
        self.rng.below(100) >= self.loss
    }

    fn wait(&mut self, span: Duration) {
        let end = self.now + span;
        self.settle();
        while let Some(due) = self.pmtu.next_test(VERIFY).filter(|due| *due <= end) {
            self.now = self.now.max(due);
            self.settle();
        }
        self.now = self.now.max(end);
    }
}

#[test]
fn a_healthy_path_needs_one_probe() {
    let mut bench = Bench::new(1450, 1450);
    assert_eq!(bench.pmtu.mtu(), None);
    bench.settle();
    assert_eq!((bench.pmtu.mtu(), bench.probes), (Some(1450), 1));
    bench.wait(Duration::from_secs(20));
    assert_eq!(bench.probes, 11, "one each two seconds");
}

#[test]
fn a_common_mtu_is_found_within_two_seconds() {
    for underlay in [9000, 1492, 1460, 1400, 1280] {
        let mut bench = Bench::new(8951, underlay - 50);
        let took = bench.settle();
        assert_eq!(bench.pmtu.mtu(), Some(underlay - 50));
        assert!(took <= VERIFY, "{underlay}: {took:?}");
    }
}

#[test]
fn a_black_hole_is_resolved_within_three_seconds_of_the_test() {
    let mut bench = Bench::new(1450, 1450);
    bench.settle();
    bench.takes = 1333;
    bench.now += VERIFY;
    assert!(!bench.pmtu.is_failing());
    let took = bench.settle();
    assert_eq!(bench.pmtu.mtu(), Some(1333));
    assert!(took <= 10 * WAIT, "{took:?}");
}

#[test]
fn random_loss_never_changes_the_mtu() {
    for (takes, loss) in [(1450, 19), (1450, 51), (1230, 19), (1333, 51)] {
        let mut bench = Bench::new(1450, takes);
        bench.loss = loss;
        for test in 0..20_000 {
            bench.wait(VERIFY);
            assert_eq!(bench.pmtu.mtu(), Some(takes), "{loss} %, test {test}");
        }
    }
}

#[test]
fn a_larger_mtu_is_detected() {
    let mut bench = Bench::new(1450, 1300);
    bench.settle();
    assert_eq!(bench.pmtu.mtu(), Some(1300));
    bench.takes = 1400;
    bench.wait(VERIFY);
    assert_eq!(bench.pmtu.mtu(), Some(1400));
    bench.takes = 9000;
    bench.wait(VERIFY);
    assert_eq!(bench.pmtu.mtu(), Some(1450));
}

#[test]
fn changes_of_the_interface_mtu_are_applied() {
    let mut bench = Bench::new(1450, 8950);
    bench.settle();
    bench.pmtu.set_ceiling(8950, 50);
    bench.settle();
    assert_eq!(bench.pmtu.mtu(), Some(8950));
    bench.pmtu.set_ceiling(1350, 50);
    assert_eq!(bench.pmtu.mtu(), Some(1350), "at once");
}

#[test]
fn the_kernels_value_shortens_the_search() {
    let mut bench = Bench::new(1450, 1450);
    bench.settle();
    (bench.takes, bench.kernel) = (1317, Some(1367));
    bench.now += VERIFY;
    let before = bench.probes;
    let took = bench.settle();
    assert_eq!(bench.pmtu.mtu(), Some(1317));
    assert!(
        took <= WAIT && bench.probes - before < 30,
        "{took:?}, {} probes",
        bench.probes
    );
}

#[test]
fn a_wrong_kernel_value_confirms_nothing() {
    // A forged ICMP message: the kernel reports 600 and rejects packets that would fit.
    let mut bench = Bench::new(1450, 1450);
    bench.settle();
    bench.kernel = Some(1000);
    bench.now += VERIFY;
    bench.settle();
    assert_eq!(
        bench.pmtu.mtu(),
        Some(950),
        "the kernel lets no more through"
    );
    bench.kernel = None;
    bench.wait(VERIFY);
    assert_eq!(bench.pmtu.mtu(), Some(1450));
}

#[test]
fn a_path_below_the_floor_is_failing() {
    let mut bench = Bench::new(1450, 400);
    bench.settle();
    assert_eq!(
        (bench.pmtu.mtu(), bench.pmtu.is_failing()),
        (Some(FLOOR), true)
    );
    bench.takes = 700;
    bench.wait(Duration::from_secs(20));
    assert_eq!(
        (bench.pmtu.mtu(), bench.pmtu.is_failing()),
        (Some(700), false)
    );
}

proptest! {
    /// Any MTU between floor and ceiling is found exactly, with a limited number of probes.
    #[test]
    fn every_mtu_is_found(ceiling in FLOOR..=65485, takes in FLOOR..=65485, kernel: bool) {
        let mut bench = Bench::new(ceiling, takes);
        if kernel {
            bench.kernel = Some(takes + 50);
        }
        let took = bench.settle();
        prop_assert_eq!(bench.pmtu.mtu(), Some(takes.min(ceiling)));
        prop_assert!(took <= 11 * WAIT, "{:?}", took);
        prop_assert!(bench.probes <= 80, "{} probes", bench.probes);
    }

    /// With answers, losses and rejections in any order, sizes and rounds stay within bounds, and
    /// the MTU is found once the path works.
    #[test]
    fn i6_any_order_of_events_is_handled(
        events in prop::collection::vec((0..6u8, any::<u16>(), any::<Option<u16>>()), 0..200),
        takes in FLOOR..=9000,
    ) {
        let mut bench = Bench::new(1450, takes);
        for (kind, size, hint) in events {
            bench.now += Duration::from_millis(u64::from(size % 512));
            match kind {
                0 => bench.pmtu.answered(size, bench.now),
                1 => bench.pmtu.unanswered(size, bench.now),
                2 => bench.pmtu.refused(size, hint, bench.now),
                3 => bench.pmtu.set_ceiling(size, 50),
                4 => bench.pmtu.begin(),
                _ => {
                    let sizes = bench.pmtu.take(bench.now);
                    prop_assert!(sizes.len() <= 16);
                    prop_assert!(sizes.iter().all(|size| (FLOOR..=65485).contains(size)));
                }
            }
        }
        bench.pmtu.set_ceiling(1440, 50);
        bench.pmtu.set_ceiling(1450, 50);
        bench.pmtu.begin();
        bench.wait(Duration::from_secs(120));
        prop_assert_eq!(bench.pmtu.mtu(), Some(takes.min(1450)));
    }
}

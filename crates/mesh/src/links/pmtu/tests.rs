use proptest::prelude::*;

use super::*;

const WAIT: Duration = Duration::from_millis(300);
const VERIFY: Duration = Duration::from_secs(2);
const RAISE: Duration = Duration::from_secs(15);

/// A path with a given MTU, and the probes on it.
struct Bench {
    pmtu: Pmtu,
    takes: u16,
    now: Duration,
    probes: u32,
    /// The path MTU according to the local kernel, if it knows it.
    kernel: Option<u16>,
}

impl Bench {
    fn new(ceiling: u16, takes: u16) -> Self {
        Self {
            pmtu: Pmtu::new(ceiling, 50),
            takes,
            now: Duration::from_secs(1),
            probes: 0,
            kernel: None,
        }
    }

    /// Sends all due probes and lets their timeouts pass. Returns how long that took.
    fn settle(&mut self) -> Duration {
        let start = self.now;
        while self.pmtu.is_due(self.now) {
            let sizes = self.pmtu.take(self.now, VERIFY, RAISE);
            assert!(sizes.len() <= 16, "{sizes:?}");
            self.probes += u32::try_from(sizes.len()).unwrap();
            let (mut lost, mut refused) = (Vec::new(), Vec::new());
            for size in sizes {
                match self.kernel {
                    Some(mtu) if size > mtu - 50 => refused.push((size, mtu)),
                    _ if size <= self.takes => self.pmtu.answered(size, self.now),
                    _ => lost.push(size),
                }
            }
            for (size, mtu) in refused {
                self.pmtu.refused(size, Some(mtu), self.now);
            }
            if !lost.is_empty() {
                self.now += WAIT;
            }
            for size in lost {
                self.pmtu.unanswered(size, self.now);
            }
        }
        self.now - start
    }

    fn wait(&mut self, span: Duration) {
        let end = self.now + span;
        while let Some(due) = self.pmtu.due().filter(|due| *due <= end) {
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
fn a_common_mtu_is_found_in_two_rounds() {
    for underlay in [9000, 1492, 1460, 1400, 1280] {
        let mut bench = Bench::new(8951, underlay - 50);
        let took = bench.settle();
        assert_eq!(bench.pmtu.mtu(), Some(underlay - 50));
        assert!(took <= 5 * WAIT, "{underlay}: {took:?}");
    }
}

#[test]
fn a_black_hole_is_resolved_within_a_second_of_the_test() {
    let mut bench = Bench::new(1450, 1450);
    bench.settle();
    bench.takes = 1333;
    bench.now += VERIFY;
    assert!(bench.pmtu.is_due(bench.now) && !bench.pmtu.is_failing());
    let took = bench.settle();
    assert_eq!(bench.pmtu.mtu(), Some(1333));
    assert!(took <= 4 * WAIT, "{took:?}");
}

#[test]
fn one_lost_probe_changes_nothing() {
    let mut bench = Bench::new(1450, 1450);
    bench.settle();
    bench.now += VERIFY;
    assert_eq!(bench.pmtu.take(bench.now, VERIFY, RAISE), [1450]);
    bench.pmtu.unanswered(1450, bench.now);
    assert!(bench.pmtu.is_failing());
    bench.settle();
    assert_eq!(
        (bench.pmtu.mtu(), bench.pmtu.is_failing()),
        (Some(1450), false)
    );
}

#[test]
fn a_larger_mtu_is_detected() {
    let mut bench = Bench::new(1450, 1300);
    bench.settle();
    assert_eq!(bench.pmtu.mtu(), Some(1300));
    bench.takes = 1400;
    bench.wait(RAISE + Duration::from_secs(3));
    assert_eq!(bench.pmtu.mtu(), Some(1400));
    bench.takes = 9000;
    bench.wait(RAISE + Duration::from_secs(3));
    assert_eq!(bench.pmtu.mtu(), Some(1450));
}

#[test]
fn changes_of_the_interface_mtu_are_applied() {
    let mut bench = Bench::new(1450, 8950);
    bench.settle();
    bench.pmtu.set_ceiling(8950, 50, bench.now);
    bench.settle();
    assert_eq!(bench.pmtu.mtu(), Some(8950));
    bench.pmtu.set_ceiling(1350, 50, bench.now);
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
    bench.wait(RAISE + Duration::from_secs(3));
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
        prop_assert!(took <= 7 * WAIT, "{:?}", took);
        prop_assert!(bench.probes <= 60, "{} probes", bench.probes);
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
                3 => bench.pmtu.set_ceiling(size, 50, bench.now),
                4 => bench.pmtu.interrupt(bench.now),
                _ => {
                    let sizes = bench.pmtu.take(bench.now, VERIFY, RAISE);
                    prop_assert!(sizes.len() <= 16);
                    prop_assert!(sizes.iter().all(|size| (FLOOR..=65485).contains(size)));
                }
            }
        }
        bench.pmtu.set_ceiling(1440, 50, bench.now);
        bench.pmtu.set_ceiling(1450, 50, bench.now);
        bench.pmtu.interrupt(bench.now);
        bench.wait(Duration::from_secs(120));
        prop_assert_eq!(bench.pmtu.mtu(), Some(takes.min(1450)));
    }
}

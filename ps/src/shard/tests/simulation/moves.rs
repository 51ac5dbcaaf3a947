//! Kills each party of a move at each of its steps.

use super::*;

/// The steps of a move (docs/internals/protocol.md 5). A step is reached when the previous one has
/// finished and it has not.
const STEPS: std::ops::RangeInclusive<u32> = 1..=8;

/// The party that dies during a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Party {
    Old,
    New,
    Other,
    /// The coordinator leader. Its uncommitted requests are lost, and there is no leader for a
    /// while.
    Leader,
}

impl Simulation {
    /// Returns true if a move from server 1 (the primary) or server 2 to server 4 has reached
    /// `step`.
    fn reached(&self, step: u32) -> bool {
        let to = server(4);
        let role = self.servers.iter().find(|one| one.me == to).and_then(|one| one.shard.as_ref());
        let role = role.map(Shard::role);
        let arrived = self.route().in_sync.contains(&to);
        match step {
            1 => self.route().moving.is_some(),
            2 => !self.transfers.is_empty(),
            3 => matches!(role, Some(Role::Learner)),
            4 => self.network.iter().any(|(_, message)| matches!(message, Message::Add { .. })),
            5 => arrived,
            6 => matches!(role, Some(Role::Promoting(_))),
            7 => matches!(role, Some(Role::Primary(_))),
            _ => arrived && self.route().moving.is_none(),
        }
    }

    fn lose(&mut self, party: Party, from: ServerRef) {
        let victim = match party {
            Party::Old => from,
            Party::New => server(4),
            Party::Other => server(3),
            Party::Leader => {
                self.network.retain(|(to, _)| to.is_some());
                self.leaderless = 200;
                return;
            }
        };
        if let Some(index) = self.servers.iter().position(|one| one.me == victim) {
            self.crash_server(index);
        }
    }

    /// Moves a replica while clients push, and kills `party` when the move reaches `step`.
    fn run_move(mut self, from: ServerRef, step: u32, party: Party) -> Coverage {
        self.faults_stopped = true;
        while !self.servers[0]
            .shard
            .as_ref()
            .is_some_and(|one| matches!(one.role(), Role::Primary(_)))
        {
            self.calm_step();
        }
        self.change(|route| route.moving = Some(Move { from, to: server(4) }));
        let mut lost = false;
        for _ in 0..CALM_STEPS {
            if !lost && self.reached(step) {
                lost = true;
                self.lose(party, from);
            }
            self.leaderless = self.leaderless.saturating_sub(1);
            self.calm_step();
            if lost
                && self.finished()
                && self.leaderless == 0
                && self.route().in_sync.len() >= REPLICAS
            {
                self.probe();
                self.coverage.served = 1;
                let primaries = self.servers.iter().filter_map(|one| one.shard.as_ref());
                let primaries = primaries.filter(|shard| {
                    matches!(shard.role(), Role::Primary(_)) && shard.epoch() == self.route().epoch
                });
                assert_eq!(primaries.count(), 1);
                return self.coverage;
            }
        }
        panic!("seed {}: {party:?} died at step {step}: {:?}", self.seed, self.route());
    }
}

#[test]
#[ignore = "slow"]
fn move_completes_or_aborts_if_any_party_dies_at_any_step() {
    for from in [server(1), server(2)] {
        // Moving a backup involves no promotion.
        for step in STEPS.filter(|step| from == server(1) || !(6..8).contains(step)) {
            for party in [Party::Old, Party::New, Party::Other, Party::Leader] {
                let (mut moved, mut undone) = (0, 0);
                for seed in 1..=4 {
                    let coverage = Simulation::new(seed).run_move(from, step, party);
                    (moved, undone) = (moved + coverage.moved, undone + coverage.moves_undone);
                }
                let message = format!(
                    "{party:?} of the move from {from} died at step {step}: {moved} done, {undone} undone"
                );
                assert_eq!(moved + undone, 4, "{message}");
                let must_complete = matches!(party, Party::Other | Party::Leader) || step == 8;
                assert!(!must_complete || moved == 4, "{message}");
            }
        }
    }
}

package sim

import (
	"strings"
	"time"
)

// A feature is a choice that lasts for a whole run. It may depend on an earlier one only if the product refuses it otherwise.
type feature struct {
	kind
	percent int
	turnOn  func(*plan, *dice)
}

const (
	noPreVote   = "no pre-vote"
	history     = "history"
	noHardLinks = "no hard links"
)

var features = []feature{
	{kind{"--peers", clustered}, 65, func(p *plan, _ *dice) { p.peers = true }},
	{kind{"invitations", func(p *plan) bool { return p.peers }}, 30, func(p *plan, _ *dice) { p.invitations = true }},
	{kind{"peer TLS", func(p *plan) bool { return clustered(p) && !invited(p) }}, 12, func(p *plan, _ *dice) { p.peerTLS = true }},
	{kind{"distance", clustered}, 50, func(p *plan, d *dice) { p.distance = pick[time.Duration](d, 3, 10, 10, 40) * time.Millisecond }},
	{kind{"--wal-dir", always}, 35, func(p *plan, _ *dice) { p.walDir = true }},
	{kind{"relaxed", single}, 55, func(p *plan, d *dice) { p.syncInterval = pick(d, 2*time.Second, 20*time.Second, 3*time.Minute) }},
	{kind{"continuous backup", always}, 60, func(p *plan, d *dice) {
		p.interval = pick(d, time.Second, 5*time.Second, 5*time.Second)
		p.keepFor = pick(d, 4*time.Minute, 10*time.Minute, 24*time.Hour)
	}},
	{kind{"snapshots", always}, 25, func(p *plan, _ *dice) { p.snapshots = true }},
	{kind{"encryption", hasBackups}, 20, func(p *plan, _ *dice) { p.encrypted = true }},
	{kind{"share", usesPlace}, 40, func(p *plan, _ *dice) { p.share = true }},
	{kind{noHardLinks, func(p *plan) bool { return p.share && p.witness }}, 35, func(*plan, *dice) {}},
	{kind{"--restore-if-empty", backedUp}, 40, func(p *plan, _ *dice) { p.restoreIfEmpty = true }},
	{kind{"small buffers", always}, 80, func(p *plan, d *dice) { p.shrink = pick(d, 64, 256, 256) }},
	{kind{"floods", always}, 35, func(p *plan, _ *dice) { p.floodBytes = max(300_000/p.shrink, 10_000) }},
	{kind{"small quota", always}, 12, func(p *plan, _ *dice) { p.smallQuota = true }},
	{kind{"small quota in a database", func(p *plan) bool { return p.shared && !p.smallQuota }}, 30, func(p *plan, _ *dice) { p.smallQuota = true }},
	{kind{"short Raft log", always}, 50, withFlags("--snapshot-count=20 --snapshot-catchup-entries=5")},
	{kind{noPreVote, clustered}, 30, withFlags("--pre-vote=false")},
	{kind{history, always}, 25, withFlags("--history-retention=1m")},
	{kind{"patrol", always}, 30, withFlags("--patrol-interval=1m")},
	{kind{"progress notifications", always}, 50, withFlags("--watch-progress-notify-interval=1s")},
	{kind{callsBluff, always}, 50, func(*plan, *dice) {}},
	{kind{"comparison of members", always}, 30, withFlags("--feature-gates=InitialCorruptCheck=true,CompactHashCheck=true --corrupt-check-time=40s")},
}

func withFlags(flags string) func(*plan, *dice) {
	return func(p *plan, _ *dice) { p.flags = append(p.flags, strings.Fields(flags)...) }
}

// shapes names a cluster by the number of its voters. It may change in a run.
var shapes = map[int]string{1: "one member", 2: "a pair", 3: "three members", 5: "five members"}

// sizes returns the numbers of voters that the machines allow.
func (p *plan) sizes() (sizes []int) {
	for size := 1; size <= p.machines; size++ {
		if size%2 == 1 || size == 2 && p.witness {
			sizes = append(sizes, size)
		}
	}
	return sizes
}

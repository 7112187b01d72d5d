package backup

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/backup/standing"
	"github.com/keelson-io/keelson/internal/lineage"
)

// Keep is the retention policy. A backup is retained if Count or For selects it. The zero value retains all backups.
type Keep struct {
	// Count retains this many of the newest backups. 0 disables the rule.
	Count int
	// For is an age limit: backups up to this age are retained. 0 disables the rule.
	For time.Duration
}

// verdict is what a policy says about a cluster's backups. Only the surplus is removed.
type verdict struct {
	// surplus has the corrupt backups, and the old ones that the policy does not retain.
	surplus []Backup
	// ahead counts those with writes that the new backup lacks, or a time in the future. They may be newer, or of another store.
	ahead int
	// former has those from before a restore. The new backup may be that of a restore drill, and these may be production's.
	former []Backup
}

func (v verdict) aheadError() error {
	if v.ahead == 0 {
		return nil
	}
	return fmt.Errorf("%w (backups: %d)", ErrFutureBackups, v.ahead)
}

// decide returns what the retention policy says about the listed backups, after a new backup with the given lineage was made.
// It removes nothing. It returns a *BuriedError if no backup may be removed.
func (m *Maker) decide(ctx context.Context, made Backup, l *lineage.Lineage, listed []Backup) (v verdict, _ error) {
	own := ofCluster(m.Cluster, listed)
	slices.SortFunc(own, func(a, b Backup) int { return byRevision(b, a) }) // a wrong clock must not decide which are the newest
	store := State{m.Cluster, made.Revision, l}

	// If the store has gone back, for example to an old disk, its new backups would push out those that have the lost writes.
	for i, found := range store.Standings(own) {
		if found.Lacked() && own[i].Mark == Buried { // without the mark, the backup may merely be newer than the one that was made
			return v, &BuriedError{Backup: own[i]}
		}
	}

	// candidates has the backups to which Keep applies, the newest first.
	candidates := []Backup{made}
	var accepted []Backup
	recalled := store.recallForgotten(ctx, m.Target, own)
	for i, found := range store.standingsWith(own, func(b Backup) standing.Observation { return recalled[b.Name()] }) {
		old := own[i]
		datedInFuture := old.Time.After(made.Time.Add(maxClockSkew))
		ofPresentHistory := found == standing.Held || found == standing.Assumed
		switch {
		case found == standing.Accepted:
			accepted = append(accepted, old)
		case old.Name() == made.Name():
		case found.Lacked(), datedInFuture:
			v.ahead++
		case !ofPresentHistory:
			v.former = append(v.former, old)
		case slices.Contains(m.Altered, old.Name()):
			v.surplus = append(v.surplus, old) // a corrupt backup must not count towards Keep.Count
		default:
			candidates = append(candidates, old)
		}
	}
	candidates = append(candidates, accepted...) // they come last, so that they displace no backup of the present history

	for i, age := range m.Keep.ages(candidates, m.Interval) {
		keptByCount := i < max(m.Keep.Count, 1) // the new backup always stays
		keptByAge := m.Keep.For != 0 && age <= m.Keep.For
		if !keptByCount && !keptByAge {
			v.surplus = append(v.surplus, candidates[i])
		}
	}
	return v, nil
}

// pausesInPeriod is how many long gaps between backups add up to Keep.For, at most.
const pausesInPeriod = 8

// ages returns how much older than the first each backup is, as far as the backups between them prove it. usual is Maker.Interval.
//
// If the clock jumped a year ahead, the next backup would make all others look expired. So ages adds up the gaps between the backups, and
// distrusts long ones. A gap of more than twice the usual one is a pause, or a jump of the clock. The longest such gap counts as a usual
// one. Each other counts for a little, so that backups still expire after the schedule has become slower.
//
// The continuous backup has a rule of its own: DESIGN.md in package archive says why.
func (k Keep) ages(line []Backup, usual time.Duration) []time.Duration {
	var gaps []time.Duration
	for i, b := range line[1:] {
		gaps = append(gaps, max(line[i].Time.Sub(b.Time), 0))
	}
	if usual == 0 {
		usual = usualGap(gaps)
	}
	longest := slices.Index(gaps, slices.Max(append(gaps, 0)))
	ages := make([]time.Duration, len(line))
	var proven time.Duration
	for i, gap := range gaps {
		switch {
		case gap/2 <= usual:
			proven += gap
		case i == longest:
			proven += usual
		default:
			proven += min(gap, max(usual, k.For/pausesInPeriod))
		}
		// If the clock has gone back in between, the gaps add up to more than the dates say. The lower age is the safe one.
		ages[i+1] = min(proven, line[0].Time.Sub(line[i+1].Time))
	}
	return ages
}

// usualGap guesses the interval of backups that follow no known schedule. One gap alone may be a jump, and so may all above a month.
func usualGap(gaps []time.Duration) time.Duration {
	const month = 32 * 24 * time.Hour
	likely := slices.DeleteFunc(slices.Sorted(slices.Values(gaps)), func(gap time.Duration) bool { return gap > month })
	if len(gaps) < 2 || len(likely) == 0 {
		return 0
	}
	return likely[(len(likely)-1)/2]
}

// longestInterval returns the longest of a schedule's next intervals.
func longestInterval(s Schedule, from time.Time) (longest time.Duration) {
	const enough = 200 // for the weekend of an hourly schedule
	at := s.Next(from)
	for range enough {
		next := s.Next(at)
		if at.IsZero() || next.IsZero() {
			break
		}
		longest = max(longest, next.Sub(at))
		at = next
	}
	return longest
}

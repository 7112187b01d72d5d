package condition

import (
	"slices"
	"strings"
	"time"
)

// Promise names something that an operator relies on. It is a label of the metric, and must never change.
type Promise string

const (
	// Serves means that a majority commits now, and that a new connection to each advertised URL of a running server would succeed.
	Serves Promise = "serves"
	// Restart means that the files and certificates on the disk would start the server, and that its peers would accept them.
	Restart Promise = "restart"
	// Failover means that the others could take over from any one member, and would admit a replacement.
	Failover Promise = "failover"
	// Restore means that the destination has an unbroken backup of this store, and that a plain restore would choose it.
	Restore Promise = "restore"
)

// Promises lists the promises in the order in which views show them.
var Promises = []Promise{Serves, Restart, Failover, Restore}

// State says whether a promise holds. The zero State means that another server has the evidence.
type State string

const (
	// Broken means that a condition stands against the promise.
	Broken State = "broken"
	// NotKnown means that evidence should exist, but is missing or late.
	NotKnown State = "not_known"
	// NotSetUp means that the settings do not aim at the promise.
	NotSetUp State = "not_set_up"
	// NotShown means that this user, etcd or the datastore cannot give evidence.
	NotShown State = "not_shown"
	// Kept means that all evidence is fresh and good.
	Kept State = "kept"
)

// States lists the states. Each outweighs the later ones.
var States = []State{Broken, NotKnown, NotSetUp, NotShown, Kept}

// Well reports whether the state lets a store count as well. A state of a later version does not.
func (s State) Well() bool { return s == NotSetUp || s == NotShown || s == Kept }

// Evidence is what is known about a promise.
type Evidence struct {
	State State
	// Text is a clause that explains NotKnown, NotSetUp or NotShown. It has no values or secrets.
	Text string
	// Against has the conditions that make the state Broken.
	Against []Condition
	// Reach is set if Restore is kept.
	Reach *Reach
}

// Reach is the span of time that a backup can restore.
type Reach struct {
	// Lag is the age of the newest state in the backup. It is 0 if the backup has every write.
	Lag time.Duration
	// Oldest is zero if the clock was not set then.
	Oldest time.Time
}

// KeptUnless returns evidence that is Broken by the conditions, or Kept if there are none.
func KeptUnless(against ...Condition) Evidence {
	if len(against) > 0 {
		return Evidence{State: Broken, Against: against}
	}
	return Evidence{State: Kept}
}

// Weigh joins the evidence of several parts or servers. The first of States that any of them has decides.
func Weigh(all ...Evidence) (sum Evidence) {
	i := slices.IndexFunc(States, func(s State) bool {
		return slices.ContainsFunc(all, func(e Evidence) bool { return e.State == s })
	})
	if i < 0 {
		return sum
	}
	sum.State = States[i]
	var texts []string
	for _, e := range all {
		if e.State != sum.State {
			continue
		}
		if e.Text != "" && !slices.Contains(texts, e.Text) {
			texts = append(texts, e.Text)
		}
		for _, c := range e.Against {
			if !slices.ContainsFunc(sum.Against, func(known Condition) bool { return known.Name == c.Name }) {
				sum.Against = append(sum.Against, c)
			}
		}
		sum.Reach = sum.Reach.extend(e.Reach)
	}
	sum.Text = strings.Join(texts, "; ")
	return sum
}

// extend returns what two backups reach together. Either may be nil.
func (r *Reach) extend(other *Reach) *Reach {
	switch {
	case other == nil:
		return r
	case r == nil:
		return other
	}
	both := &Reach{Lag: min(r.Lag, other.Lag), Oldest: r.Oldest}
	if r.Oldest.IsZero() || !other.Oldest.IsZero() && other.Oldest.Before(r.Oldest) {
		both.Oldest = other.Oldest
	}
	return both
}

// Despite returns the evidence for p while these conditions hold. Only a condition breaks a promise, so each broken one has a remedy.
func (p Promise) Despite(e Evidence, holding []Condition) Evidence {
	against := slices.DeleteFunc(slices.Clone(holding), func(c Condition) bool { return !slices.Contains(c.Name.Kind().Breaks, p) })
	if len(against) == 0 || e.State == NotSetUp {
		return e
	}
	return Weigh(e, KeptUnless(against...))
}

package standby

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

const (
	// farBehind is the lag, or the time of a failure, from which it is a warning.
	farBehind = 10 * time.Second
	// askTimeout limits what a check asks the source.
	askTimeout = 800 * time.Millisecond
)

// Serves returns why this server cannot pass its clients' calls on. It returns nil for a store that is no standby.
func (s *Standby) Serves() error {
	if !s.Active() {
		return nil
	}
	if s.source == nil {
		return errNoFlag
	}
	if _, trouble := s.source.state(); trouble != nil {
		return fmt.Errorf("the standby cannot use its source: %w", trouble)
	}
	if s.record().Phase == 0 {
		return errors.New("the standby has not begun its copy yet")
	}
	return nil
}

// Check is a condition.Check.
func (s *Standby) Check(ctx context.Context) []condition.Condition {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	ix := s.store.Index()
	record := ix.Standby()
	switch {
	case s.source == nil && record.Active():
		return []condition.Condition{{Name: condition.SourceUnusable, Text: errNoFlag.Error(), Plan: noFlagPlan()}}
	case s.source == nil:
		return nil
	case record.Phase == mvcc.Owner && ix.Fenced():
		return nil // the store has been moved again, and its own fence has the condition
	case record.Phase == mvcc.Owner:
		return s.checkOldSource(ctx, record)
	}
	source, copied := s.checkSource(ix), s.checkCopy(ix)
	if source != nil && copied.Name == condition.Standby {
		copied.Plan = remedy.Do(remedy.Follow(condition.SourceUnusable))
	}
	return append(source, copied)
}

func (s *Standby) checkSource(ix *mvcc.Index) []condition.Condition {
	c := condition.Condition{Name: condition.SourceUnusable}
	switch l, trouble := s.source.state(); {
	case trouble != nil:
		c.Text = "the standby cannot use its source: " + trouble.Error()
		c.Plan = s.unusablePlan(trouble)
	case s.source.full.Load():
		c.Text = "the source has the alarm NOSPACE, so writes fail"
		c.Plan = s.fullSourcePlan(l, wholeRevision(ix))
	default:
		return nil
	}
	return []condition.Condition{c}
}

func (s *Standby) checkCopy(ix *mvcc.Index) condition.Condition {
	record, copied := ix.Standby(), wholeRevision(ix)
	if record.Diverged != "" {
		return condition.Condition{Name: condition.SourceChanged, Text: "the copy has stopped, because " + record.Diverged, Plan: s.divergedPlan()}
	}
	revisions, lag := s.source.lag(copied)
	text := fmt.Sprintf("this store is a standby of %s, and its copy is at revision %d", s.opts.Source.Endpoints, copied)
	_, trouble := s.source.state()
	switch {
	case copied == 0:
		text = fmt.Sprintf("this store is a standby of %s, and has no complete copy yet", s.opts.Source.Endpoints)
	case revisions > 0:
		text += fmt.Sprintf(", %s and %v behind", units.Count(revisions, "revision"), lag.Round(100*time.Millisecond))
	case trouble == nil:
		text += ", and up to date"
	}
	if p := s.copying.Load(); p != nil {
		text += ". It " + p.String()
	}
	behind := condition.Condition{Name: condition.StandbyBehind, Text: text, Plan: waitForCopy()}
	switch f := s.failure.Load(); {
	case f != nil && (copied == 0 || time.Since(f.since) >= farBehind):
		behind.Text += ". Its last attempt has failed: " + f.err.Error()
		behind.Plan = f.plan
	case record.Phase == mvcc.Copying, s.copying.Load() != nil:
	case lag >= farBehind:
		behind.Plan = s.lagPlan()
	case copied > 0:
		return condition.Condition{Name: condition.Standby, Text: text, Plan: cutoverPlan()}
	}
	return behind
}

// checkOldSource warns of an old source that still runs after the cutover. That is all that --standby-of does for an owner. It asks all
// endpoints, because a forgotten client gets old data from any member that runs.
func (s *Standby) checkOldSource(ctx context.Context, record mvcc.Standby) (found []condition.Condition) {
	retire := remedy.Do(s.retireSource()...)
	found = make([]condition.Condition, len(s.source.endpoints))
	var wg sync.WaitGroup
	for i, e := range s.source.endpoints {
		wg.Go(func() { found[i] = s.checkOld(ctx, e, record) })
	}
	wg.Wait()
	if err := s.source.unusable; err != nil {
		found = append(found, condition.Condition{Name: condition.OldSource, Text: "the server cannot look for the old source: " + err.Error(), Plan: retire})
	}
	if record.Unfenced {
		found = append(found, condition.Condition{
			Name: condition.OldSource, Text: "the old source is not fenced, " +
				"so it would accept writes if it came back at an address that this store cannot reach", Plan: retire,
		})
	}
	for _, name := range []condition.Name{condition.SourceUnfenced, condition.OldSource} {
		if i := slices.IndexFunc(found, func(c condition.Condition) bool { return c.Name == name }); i >= 0 {
			return found[i : i+1]
		}
	}
	return nil
}

// checkOld returns the zero Condition if nothing answers at the endpoint.
func (s *Standby) checkOld(ctx context.Context, e endpoint, record mvcc.Standby) condition.Condition {
	absent := e.isSourceOf(ctx, record)
	if errors.Is(absent, errSelf) || errors.Is(absent, errChain) {
		return condition.Condition{
			Name: condition.OldSource, Text: e.url + " no longer leads to the old source, but to this store or to a standby",
			Plan: remedy.Do(s.retireSource()...),
		}
	}
	if absent != nil && !isRefusal(absent) {
		return condition.Condition{}
	}
	takes, err := takesWrites(ctx, e.conn) // a member without a leader takes none
	switch login := errors.Is(authOr(err), errAuth); {
	case takes && absent != nil: // the old source may have been restored, or the operator expects a new move
		return condition.Condition{
			Name: condition.SourceUnfenced,
			Text: "another cluster accepts writes at " + e.url + ", and this store does not copy it. Only an empty store can copy a new source",
			Plan: s.unfencedPlan("that is the old source", "it is another cluster"),
		}
	case takes, login && record.Unfenced:
		return condition.Condition{
			Name: condition.SourceUnfenced, Text: "the old source accepts writes at " + e.url + ", and this store will not get them",
			Plan: s.unfencedPlan("that cluster is not needed any more", "it is now used for something else"),
		}
	}
	return condition.Condition{
		Name: condition.OldSource, Text: "the old source still responds at " + e.url + ", so a forgotten client would read stale data",
		Plan: remedy.Do(remedy.StopOther(allOfIt).Noting("Afterwards --standby-of is no longer needed")),
	}
}

var (
	lagRevisions = prometheus.NewDesc("keelson_standby_lag_revisions", "The number of revisions by which this standby lags behind its source, the cluster that it copies (--standby-of).", nil, nil)
	lagSeconds   = prometheus.NewDesc("keelson_standby_lag_seconds", "The standby's lag in seconds: how long it has known of a revision of the source that it has not copied yet.", nil, nil)
)

// Describe implements prometheus.Collector.
func (s *Standby) Describe(out chan<- *prometheus.Desc) {
	out <- lagRevisions
	out <- lagSeconds
}

// Collect implements prometheus.Collector. A server that cannot use its source does not know the lag, and has no series.
func (s *Standby) Collect(out chan<- prometheus.Metric) {
	if !s.Active() || s.Serves() != nil {
		return
	}
	revisions, lag := s.source.lag(wholeRevision(s.store.Index()))
	out <- prometheus.MustNewConstMetric(lagRevisions, prometheus.GaugeValue, float64(revisions))
	out <- prometheus.MustNewConstMetric(lagSeconds, prometheus.GaugeValue, lag.Seconds())
}

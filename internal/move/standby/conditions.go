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
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

const (
	// farBehind is the lag, or the time of a failure, from which it is a warning.
	farBehind = 10 * time.Second
	// askTimeout limits what a check asks the source.
	askTimeout = 800 * time.Millisecond

	divergedRemedy = "To continue with the standby's copy, run keelson cutover --accept-loss. To continue with the source as it is now, " +
		"point the clients at the source, and start a new standby. This copy may be the only one with the lost writes, " +
		"so first save it with keelson snapshot save --local --lost-quorum FILE"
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
		return []condition.Condition{{
			Name: condition.SourceUnusable, Text: errNoFlag.Error(),
			Remedy: "Restart the server with --standby-of. If the source is lost for good, run keelson cutover --accept-loss",
		}}
	case s.source == nil:
		return nil
	case record.Phase == mvcc.Owner && ix.Fenced():
		return nil // the store has been moved again, and its own fence has the condition
	case record.Phase == mvcc.Owner:
		return s.checkOldSource(ctx, record)
	}
	source, copied := s.checkSource(), s.checkCopy(ix)
	if source != nil && copied.Name == condition.Standby {
		copied.Remedy, copied.Command = "Follow the remedy of source_unusable first", nil
	}
	return append(source, copied)
}

func (s *Standby) checkSource() []condition.Condition {
	c := condition.Condition{Name: condition.SourceUnusable}
	switch _, trouble := s.source.state(); {
	case trouble != nil:
		c.Text, c.Remedy = "the standby cannot use its source: "+trouble.Error(), remedyOf(trouble)
	case s.source.full.Load():
		c.Text = "the source has the alarm NOSPACE, so writes fail"
		c.Remedy = "Compact and defragment the source and disarm its alarm, using the source's own endpoints. " +
			"Or run keelson cutover: this store does not inherit the alarm"
	default:
		return nil
	}
	return []condition.Condition{c}
}

func remedyOf(trouble error) string {
	switch {
	case errors.Is(trouble, errOtherOwner):
		return "Point the clients at the store that has taken over. If that store has lost its data, restore its backup without --standby-of"
	case errors.Is(trouble, errLostAttempt), errors.Is(trouble, errCorrupt):
		return "To continue with the copy, run keelson cutover --accept-loss. To continue with the source, disarm its alarm"
	case errors.Is(trouble, errWhoseFence):
		return "Restore the standby's quorum, or its connection to its database"
	case isRefusal(trouble):
		return "Fix that cause, or point the clients at the source"
	}
	return "Start the source, or fix the network, --standby-of or its certificates. If the source is lost for good, run keelson cutover --accept-loss"
}

func (s *Standby) checkCopy(ix *mvcc.Index) condition.Condition {
	record, copied := ix.Standby(), wholeRevision(ix)
	if record.Diverged != "" {
		return condition.Condition{Name: condition.SourceChanged, Text: "the copy has stopped, because " + record.Diverged, Remedy: divergedRemedy}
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
	behind := condition.Condition{Name: condition.StandbyBehind, Text: text, Remedy: "Wait for the copy"}
	switch f := s.failure.Load(); {
	case f != nil && (copied == 0 || time.Since(f.since) >= farBehind):
		behind.Text, behind.Remedy = text+". Its last attempt has failed: "+f.err.Error(), "Fix that cause. The standby retries automatically"
	case record.Phase == mvcc.Copying, s.copying.Load() != nil:
	case lag >= farBehind:
		behind.Remedy = "If the lag grows, give the standby a faster disk or network, and check that all its servers have --standby-of"
	case copied > 0:
		return condition.Condition{
			Name: condition.Standby, Text: text, Remedy: "Point all clients of the source at this store, and then let this store take over", Command: []string{"keelson", "cutover"},
		}
	}
	return behind
}

// checkOldSource asks all endpoints, because a forgotten client gets old data from any member that runs (ST9).
func (s *Standby) checkOldSource(ctx context.Context, record mvcc.Standby) (found []condition.Condition) {
	const removeFlag = "Make sure that the old source cannot start again, and then remove --standby-of and its certificate flags"
	found = make([]condition.Condition, len(s.source.endpoints))
	var wg sync.WaitGroup
	for i, e := range s.source.endpoints {
		wg.Go(func() { found[i] = e.checkOld(ctx, record) })
	}
	wg.Wait()
	if err := s.source.unusable; err != nil {
		found = append(found, condition.Condition{Name: condition.OldSource, Text: "the server cannot look for the old source: " + err.Error(), Remedy: removeFlag})
	}
	if record.Unfenced {
		found = append(found, condition.Condition{
			Name: condition.OldSource, Text: "the old source is not fenced, " +
				"so it would accept writes if it came back at an address that this store cannot reach", Remedy: removeFlag,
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
func (e endpoint) checkOld(ctx context.Context, record mvcc.Standby) condition.Condition {
	absent := e.isSourceOf(ctx, record)
	if errors.Is(absent, errSelf) || errors.Is(absent, errChain) {
		return condition.Condition{
			Name: condition.OldSource, Text: e.url + " no longer leads to the old source, but to this store or to a standby",
			Remedy: "Make sure that the old source is stopped, and then remove --standby-of",
		}
	}
	if absent != nil && !isRefusal(absent) {
		return condition.Condition{}
	}
	takes, err := takesWrites(ctx, e.conn) // a member without a leader takes none
	switch login := errors.Is(authOr(err), errAuth); {
	case takes && absent != nil: // the old source may have been restored, or the operator expects a new move
		return condition.Condition{
			Name: condition.SourceUnfenced, Text: "another cluster accepts writes at " + e.url + ", and this store does not copy it",
			Remedy: "If that is the old source, stop it. Otherwise remove --standby-of: this store has taken over from another source, and only an empty store can copy one",
		}
	case takes, login && record.Unfenced:
		return condition.Condition{
			Name: condition.SourceUnfenced, Text: "the old source accepts writes at " + e.url + ", and this store will not get them",
			Remedy: "Stop the old source, and point its clients at this store. If that cluster is now used for something else, remove --standby-of",
		}
	}
	return condition.Condition{
		Name: condition.OldSource, Text: "the old source still responds at " + e.url + ", so a forgotten client would read stale data",
		Remedy: "Stop all members of the old source. You can then remove --standby-of",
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

package standby

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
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
		return []condition.Condition{{Name: condition.SourceUnusable, Text: errNoFlag.Error(), Plan: orIfLost(restoreFlag)}}
	case s.source == nil:
		return nil
	case record.Phase == mvcc.Owner && ix.Fenced():
		return nil // the store has been moved again, and its own fence has the condition
	case record.Phase == mvcc.Owner:
		return s.checkOldSource(ctx, record)
	}
	source, copied := s.checkSource(), s.checkCopy(ix)
	if source == nil && copied.Name == condition.Standby {
		copied.Plan = remedy.If("all clients of the source use this store", remedy.Call("let this store take over", "keelson", "cutover"), stopSource)
	}
	return append(source, copied)
}

func (s *Standby) checkSource() []condition.Condition {
	c := condition.Condition{Name: condition.SourceUnusable}
	switch _, trouble := s.source.state(); {
	case trouble != nil:
		c.Text = "the standby cannot use its source: " + trouble.Error()
		c.Plan = s.unusablePlan(trouble)
	case s.source.full.Load():
		c.Text = "the source has the alarm NOSPACE, so writes fail"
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
		text += fmt.Sprintf(", %s and %v behind", human.Count(revisions, "revision"), lag.Round(100*time.Millisecond))
	case trouble == nil:
		text += ", and up to date"
	}
	if p := s.copying.Load(); p != nil {
		text += ". It " + p.String()
	}
	behind := condition.Condition{Name: condition.StandbyBehind, Text: text}
	switch f := s.failure.Load(); {
	case f != nil && (copied == 0 || time.Since(f.since) >= farBehind):
		behind.Text += ". Its last attempt has failed: " + f.err.Error()
		if f.diskFull {
			behind.Plan = remedy.Do(remedy.FreeSpace(s.opts.Dir()))
		}
	case record.Phase == mvcc.Copying, s.copying.Load() != nil, lag >= farBehind:
	case copied > 0:
		return condition.Condition{Name: condition.Standby, Text: text}
	}
	return behind
}

// checkOldSource warns of an old source that still runs after the cutover. That is all that --standby-of does for an owner. It asks all
// endpoints, because a forgotten client gets old data from any member that runs.
func (s *Standby) checkOldSource(ctx context.Context, record mvcc.Standby) (found []condition.Condition) {
	found = make([]condition.Condition, len(s.source.endpoints))
	var wg sync.WaitGroup
	for i, e := range s.source.endpoints {
		wg.Go(func() { found[i] = s.checkOld(ctx, e, record) })
	}
	wg.Wait()
	if err := s.source.unusable; err != nil {
		found = append(found, condition.Condition{Name: condition.OldSource, Text: "the server cannot look for the old source: " + err.Error(), Plan: s.forgetSource()})
	}
	if record.Unfenced {
		found = append(found, condition.Condition{
			Name: condition.OldSource, Text: "the old source is not fenced, " +
				"so it would accept writes if it came back at an address that this store cannot reach", Plan: s.forgetSource(),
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
			Plan: s.forgetSource(),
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
			Plan: s.unfencedPlan(),
		}
	case takes, login && record.Unfenced:
		return condition.Condition{
			Name: condition.SourceUnfenced, Text: "the old source accepts writes at " + e.url + ", and this store will not get them",
			Plan: s.unfencedPlan(),
		}
	case absent != nil: // it need not be the old source, so no plan may stop it
		return condition.Condition{Name: condition.OldSource, Text: "a server still responds at " + e.url + ", the address of the old source: " + absent.Error()}
	}
	return condition.Condition{
		Name: condition.OldSource, Text: "the old source still responds at " + e.url + ", so a forgotten client would read stale data",
		Plan: remedy.Do(stopSource),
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

// The code below has the plans of a standby's conditions. keelson cutover --accept-loss is never in a first way, so no script
// takes that command.

var (
	stopSource  = remedy.StopOther("all members of the source")
	takeOver    = remedy.Call("let this store take over with its copy", "keelson", "cutover", "--accept-loss")
	restoreFlag = remedy.Do(remedy.Set("standby-of", "URLS"), remedy.Restart())
)

const uncopied = "the writes to the source that the standby has not copied"

// orIfLost adds the way for a source that will not return.
func orIfLost(p remedy.Plan) remedy.Plan {
	return p.OrIf("the source is lost for good", takeOver).Losing(uncopied)
}

// unusablePlan has the choices that an unusable source leaves. It is empty if only the error can help.
func (s *Standby) unusablePlan(trouble error) remedy.Plan {
	switch {
	case errors.Is(trouble, errLostAttempt), errors.Is(trouble, errCorrupt):
		disarm := []string{"etcdctl", "alarm", "disarm", "--endpoints=" + s.opts.Source.Endpoints}
		for _, flag := range s.certificateFlags() {
			disarm = append(disarm, "--"+flag[0]+"="+flag[1])
		}
		return remedy.If("the source has the right data", remedy.Run("disarm the source's alarm", disarm...)).
			OrIf("the copy has the right data", takeOver).Losing(uncopied)
	case isRefusal(trouble), errors.Is(trouble, errUnchecked):
		return nil
	}
	return orIfLost(remedy.If("the source is down", remedy.StartOther("the source")))
}

// certificateFlags returns the names and values of the standby's certificate flags that are set. The names lack "standby-".
func (s *Standby) certificateFlags() [][2]string {
	o := s.opts.Source
	return slices.DeleteFunc([][2]string{{"cacert", o.CAFile}, {"cert", o.CertFile}, {"key", o.KeyFile}}, func(flag [2]string) bool { return flag[1] == "" })
}

// forgetSource returns the way that removes the source from the settings of all servers. Nothing fences the source afterwards.
func (s *Standby) forgetSource() remedy.Plan {
	steps := []remedy.Step{remedy.Unset("standby-of").On(remedy.AllServers)}
	for _, flag := range s.certificateFlags() {
		steps = append(steps, remedy.Unset("standby-"+flag[0]).On(remedy.AllServers))
	}
	return remedy.If("the old source can never run again", append(steps, remedy.Restart().On(remedy.AllServers))...)
}

// divergedPlan has the choice between the two histories.
func (s *Standby) divergedPlan() remedy.Plan {
	save := remedy.Run("save the copy", "keelson", "snapshot", "save", "--local", "--lost-quorum", "copy.db")
	return remedy.If("you want to continue with the source as it is now", save, remedy.Redirect("the clients", s.opts.Source.Endpoints)).
		Losing("the writes that only the copy has, except in copy.db").
		OrIf("you want to continue with the copy", stopSource, takeOver).Losing("the writes that only the source has")
}

// unfencedPlan is for a cluster at the source's address that accepts writes.
func (s *Standby) unfencedPlan() remedy.Plan {
	return remedy.If("that cluster is the old source, and is not needed any more", stopSource, remedy.Redirect("all clients of the source", "this store")).
		Losing("the writes that the old source has accepted since the cutover").Or(s.forgetSource())
}

package standby

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/etcdclient"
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
		text += fmt.Sprintf(", %s and %v behind", human.Count(revisions, "revision"), lag.Round(100*time.Millisecond))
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

// The code below has the plans of a standby's conditions. keelson cutover --accept-loss is never in a first way, so no script
// takes that command.

const (
	theSource  = "the source"
	allOfIt    = "all members of the source"
	itsClients = "all clients of the source"
	sourceFlag = "standby-of"
	uncopied   = "the writes to the source that the standby has not copied"
)

func takeOver() remedy.Step {
	return remedy.Call("let this store take over with its copy", "keelson", "cutover", "--accept-loss")
}

// orIfLost adds the way for a source that will not return.
func orIfLost(p remedy.Plan) remedy.Plan {
	return p.OrIf("the source is lost for good", takeOver()).Losing(uncopied)
}

func cutoverPlan() remedy.Plan {
	return remedy.Do(
		remedy.Redirect(itsClients, "this store"), remedy.Call("let this store take over", "keelson", "cutover"), remedy.StopOther(allOfIt),
	)
}

func noFlagPlan() remedy.Plan {
	return orIfLost(remedy.Do(remedy.Set(sourceFlag, "URLS").Noting("URLS are the client URLs of the source's members"), remedy.Restart()))
}

// forgetSource returns the steps that remove the source from the settings of all servers.
func (s *Standby) forgetSource() (steps []remedy.Step) {
	o := s.opts.Source
	for _, setting := range [][2]string{{sourceFlag, o.Endpoints}, {"standby-cacert", o.CAFile}, {"standby-cert", o.CertFile}, {"standby-key", o.KeyFile}} {
		if setting[1] != "" {
			steps = append(steps, remedy.Unset(setting[0]).On(remedy.AllServers))
		}
	}
	return append(steps, remedy.Restart().On(remedy.AllServers))
}

// retireSource returns the steps after which nothing of the source is left.
func (s *Standby) retireSource(between ...remedy.Step) []remedy.Step {
	stop := remedy.StopOther(allOfIt).Noting("They must never start again")
	return slices.Concat([]remedy.Step{stop}, between, s.forgetSource())
}

// atSource returns a step that runs a client's command on the source, with the standby's certificate.
func (s *Standby) atSource(purpose string, words ...string) remedy.Step {
	o := s.opts.Source
	for _, flag := range [][2]string{{"endpoints", o.Endpoints}, {"cacert", o.CAFile}, {"cert", o.CertFile}, {"key", o.KeyFile}} {
		if flag[1] != "" {
			words = append(words, "--"+flag[0]+"="+flag[1])
		}
	}
	return remedy.Run(purpose, words...)
}

func (s *Standby) disarmSource() remedy.Step {
	return s.atSource("disarm the source's alarm", "etcdctl", "alarm", "disarm")
}

// unusablePlan is for the reason why the standby cannot use its source.
func (s *Standby) unusablePlan(trouble error) remedy.Plan {
	endpoints := s.opts.Source.Endpoints
	correctFlags := []remedy.Step{remedy.Correct("--standby-of and its certificate flags"), remedy.Restart()}
	switch {
	case s.source.unusable != nil:
		return orIfLost(remedy.Do(correctFlags...))
	case errors.Is(trouble, errOtherOwner):
		return remedy.Do(remedy.Redirect("the clients", "the store that has taken over").
			Noting("If that store has lost its data, its backup can be restored without --standby-of"))
	case errors.Is(trouble, errLostAttempt), errors.Is(trouble, errCorrupt):
		return remedy.If("the source has the right data", s.disarmSource()).OrIf("the copy has the right data", takeOver()).Losing(uncopied)
	case errors.Is(trouble, errWhoseFence):
		return remedy.Do(remedy.Follow(condition.NoLeader))
	case isRefusal(trouble):
		return remedy.If("--standby-of names the wrong cluster", correctFlags...).
			OrIf("you can end that cause at the source", remedy.Correct("the source's settings")).
			OrIf("you give up the move", remedy.Redirect("the clients", endpoints))
	}
	if u, ok := errors.AsType[*unreachable](trouble); ok {
		return s.reachPlan(u)
	}
	if errors.Is(trouble, errUnchecked) {
		return remedy.Do(remedy.Wait("the standby has tried its source"))
	}
	return orIfLost(remedy.Do(remedy.StartOther("the members of the source that are down").Noting("The source takes connections, but may lack a quorum")))
}

// reachPlan is for a source to which no connection can be made. A source that has answered runs, so the standby must not take over.
func (s *Standby) reachPlan(u *unreachable) remedy.Plan {
	o := s.opts.Source
	set := func(flag, value, note string) []remedy.Step {
		return []remedy.Step{remedy.Set(flag, value).Noting(note), remedy.Restart()}
	}
	withScheme := func(scheme string) remedy.Plan {
		urls := o.EndpointList()
		for i, endpoint := range urls {
			urls[i] = scheme + "://" + addressOf(endpoint)
		}
		return remedy.Do(set(sourceFlag, strings.Join(urls, ","), "")...)
	}
	address := addressOf(u.url)
	host := (&url.URL{Host: address}).Hostname()
	moved := set(sourceFlag, "URLS", "URLS are the client URLs of the source's members")
	start := remedy.Do(remedy.StartOther(theSource))
	switch u.cause {
	case etcdclient.NoListener:
		return orIfLost(start.OrIf("it runs at another address", moved...))
	case etcdclient.UnknownHost:
		return orIfLost(remedy.Do(remedy.Resolve(host, "the address of the source")).OrIf("that name is wrong", moved...))
	case etcdclient.ProxyFails:
		return orIfLost(remedy.Do(remedy.Correct("NO_PROXY in the server's environment").Noting("It must list "+host), remedy.Restart()))
	case etcdclient.PortNeedsTLS:
		return withScheme("https")
	case etcdclient.PortLacksTLS:
		return withScheme("http")
	case etcdclient.ServerCertExpired:
		return remedy.Do(remedy.Renew("the server certificate", "").On(theSource)).OrIf("this machine's clock is wrong", remedy.SetClock())
	case etcdclient.ServerCertUntrusted:
		return remedy.Do(set("standby-cacert", "FILE", "FILE has the CA of the source's server certificate")...)
	case etcdclient.ServerCertMisnamed:
		return remedy.Do(set(sourceFlag, "URLS", "URLS are the source's client URLs, with names that its certificate has")...)
	case etcdclient.ClientCertMissing, etcdclient.ClientCertExpired, etcdclient.ClientCertUntrusted, etcdclient.ClientCertRevoked:
		if o.CertFile != "" {
			return remedy.Do(remedy.Renew(o.CertFile, "a valid client certificate of the source"), remedy.Restart())
		}
		return remedy.Do(slices.Insert(set("standby-key", "KEY", "CERT and KEY are the files of a client of the source"), 0, remedy.Set("standby-cert", "CERT"))...)
	}
	return orIfLost(start.OrIf("it is running", remedy.Open(address, "the standby").On(theSource)))
}

// addressOf returns an endpoint without its scheme.
func addressOf(endpoint string) string {
	if _, address, ok := strings.Cut(endpoint, "://"); ok {
		return address
	}
	return endpoint
}

// fullSourcePlan is for a source with the alarm NOSPACE. It compacts etcd only as far as the standby has copied it.
func (s *Standby) fullSourcePlan(l *link, copied int64) remedy.Plan {
	var steps []remedy.Step
	if l != nil && l.about.Product == productKeelson {
		steps = append(steps, s.atSource("reclaim the source's space", "keelson", "reclaim"))
	} else {
		if copied > 0 {
			steps = append(steps, s.atSource("compact the source", "etcdctl", "compact", fmt.Sprint(copied)))
		}
		steps = append(steps, s.atSource("defragment the source", "etcdctl", "defrag", "--cluster"), s.disarmSource())
	}
	cutover := remedy.Call("let this store take over", "keelson", "cutover").Noting("This store does not inherit the alarm")
	return remedy.Do(steps...).Losing("the old versions of keys in the source, but no current value").OrIf("all clients use this store already", cutover)
}

func (s *Standby) divergedPlan() remedy.Plan {
	save := remedy.Run("save the copy", "keelson", "snapshot", "save", "--local", "--lost-quorum", "copy.db").
		Noting("It may be the only one with the writes that the source has lost")
	steps := append([]remedy.Step{save, remedy.Redirect("the clients", s.opts.Source.Endpoints)}, s.opts.StartOver()...)
	return remedy.If("you want to continue with the source as it is now", steps...).Losing("the writes that only the copy has, except in copy.db").
		OrIf("you want to continue with the copy", s.retireSource(takeOver())...).Losing("the writes that only the source has")
}

// failurePlan is for an attempt to copy that has failed with err.
func (s *Standby) failurePlan(err error) remedy.Plan {
	const retries = "The standby retries by itself"
	switch {
	case errors.Is(err, errSourceGrows):
		return remedy.Do(remedy.Correct("the source's --quota-backend-bytes").Noting(retries))
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, errNoScratch):
		return remedy.Do(remedy.FreeSpace(s.opts.Dir()).Noting(retries))
	case errors.As(err, new(*fs.PathError)):
		return remedy.Do(remedy.RepairPlace(existingPart(s.opts.Dir())).Noting(retries))
	}
	return remedy.Do(remedy.Wait("the standby has tried again").Noting("The copy fails for as long as that cause lasts"))
}

// existingPart returns the path, or the nearest of its parents that exists.
func existingPart(path string) string {
	for {
		if _, err := os.Lstat(path); err == nil || path == filepath.Dir(path) {
			return path
		}
		path = filepath.Dir(path)
	}
}

func waitForCopy() remedy.Plan { return remedy.Do(remedy.Wait("the copy has caught up")) }

func (s *Standby) lagPlan() remedy.Plan {
	return waitForCopy().
		OrIf("a server of the standby lacks --standby-of", remedy.Set(sourceFlag, s.opts.Source.Endpoints).On(remedy.AllServers), remedy.Restart().On(remedy.AllServers)).
		OrIf("the lag grows", remedy.FasterDisk("the standby's data").Noting("A slow network to the source has the same effect"))
}

// unfencedPlan is for a cluster at the source's address that accepts writes. clause says when it is the old source.
func (s *Standby) unfencedPlan(clause, otherwise string) remedy.Plan {
	return remedy.If(clause, remedy.StopOther(allOfIt), remedy.Redirect(itsClients, "this store")).
		Losing("the writes that the old source has accepted since the cutover").OrIf(otherwise, s.forgetSource()...)
}

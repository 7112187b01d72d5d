package standby

import (
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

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

package selfmanage

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/remedy"
)

// This file has the steps that the plans of a cluster's conditions share.

// Site describes the server that makes a plan. The other servers are taken to be set up in the same way.
type Site struct {
	// DataDir is absolute.
	Name, DataDir string
	Installation
	// InKubernetes is set if the servers are pods, as in the Helm chart.
	InKubernetes bool
	// Namespace is that of the pods, or "".
	Namespace string
}

// Installation says how "keelson restore" finds a server's settings. It is zero if the command cannot find them.
type Installation struct {
	// Packaged is set for keelson.service. Dir is the --dir of "keelson init" or "keelson join".
	Packaged bool
	Dir      string
}

// Installed reports whether "keelson restore" can find the settings.
func (i Installation) Installed() bool { return i != Installation{} }

// InKubernetes reports whether a peer has the name of a pod behind a service, as in the Helm chart.
func (all Peers) InKubernetes() bool {
	return slices.ContainsFunc(all, func(p Peer) bool { return strings.Contains(p.URL, ".svc.") || strings.Contains(p.URL, ".svc:") })
}

var podHost = regexp.MustCompile(`\.([a-z0-9-]+)\.svc[.:]`)

// Namespace returns the namespace in the first peer's name, or "".
func (all Peers) Namespace() string {
	if len(all) == 0 {
		return ""
	}
	if m := podHost.FindStringSubmatch(all[0].URL); m != nil {
		return m[1]
	}
	return ""
}

// Names returns the names of the peers.
func (all Peers) Names() (names []string) {
	for _, p := range all {
		names = append(names, p.Name)
	}
	return names
}

// Peers returns the servers that were asked.
func (s Survey) Peers() (all Peers) {
	for _, a := range s {
		all = append(all, a.Peer)
	}
	return all
}

// Names returns the names of the servers that were asked.
func (s Survey) Names() []string { return s.Peers().Names() }

// Silent returns the servers that have not answered.
func (s Survey) Silent() Survey { return s.where(Answer.isSilent) }

func (a Answer) isSilent() bool { return a.State == nil }

// Be returns names with the verb, as in "b is" and "b and c are".
func Be(names []string) string {
	if len(names) == 1 {
		return names[0] + " is"
	}
	return remedy.List(names) + " are"
}

// OnlyOn names the writes that are lost with the data of these servers.
func OnlyOn(names ...string) string { return "the writes that are only on " + remedy.List(names) }

// order returns the step for a command that reaches a server through its data directory.
func (s Site) order(purpose, server string, words ...string) remedy.Step {
	words = slices.Concat([]string{"keelson", "member"}, words)
	switch {
	case s.InKubernetes:
		exec := []string{"kubectl", "exec", server}
		if s.Namespace != "" {
			exec = append(exec, "--namespace="+s.Namespace)
		}
		return remedy.Run(purpose, slices.Concat(exec, []string{"--"}, words)...)
	case server == s.Name:
		return remedy.Run(purpose, append(words, "--data-dir="+s.DataDir)...).On(server)
	}
	return remedy.Run(purpose, append(words, "--local")...).On(server)
}

// Accept returns the step that discards the data of a superseded or damaged server.
func (s Site) Accept(server string) remedy.Step {
	return s.order("set the data of "+server+" aside, and let it rejoin", server, "accept")
}

// Evict returns the step that removes a machine for good.
func (s Site) Evict(machine string) remedy.Step {
	return remedy.Run("remove it", remedy.Keelson(s.Dir, "member", "evict", machine)...)
}

// Recover returns the step that makes a server the only member. The flags are those of "keelson member recover".
func (s Site) Recover(server string, flags ...string) remedy.Step {
	return s.order("continue with the data of "+server, server, append([]string{"recover"}, flags...)...)
}

// Force returns the steps that make a server the only member by its flags, and raise the revision. start is the step Start or Restart.
func Force(server string, start remedy.Step) []remedy.Step {
	bump := remedy.Set("force-new-cluster-bump-revision", fmt.Sprint(int64(lineage.RestoreDistance)))
	return remedy.Once(server, start, remedy.Set("force-new-cluster", "true"), bump)
}

// restore returns the step for "keelson restore" on installed servers.
func (s Site) restore(purpose string, servers []string, flags ...string) remedy.Step {
	step := func(where string) remedy.Step {
		return remedy.Run(purpose, slices.Concat([]string{"keelson", "restore", where}, flags)...).On(servers...)
	}
	switch {
	case s.Packaged:
		return step("--local")
	case slices.Equal(servers, []string{s.Name}):
		return step("--dir=" + s.Dir)
	}
	return step("--dir=DIR").Noting("DIR is the directory with that machine's keelson.yaml")
}

// RestoreCommand returns the step that restores the newest backup on this installed server.
func (s Site) RestoreCommand() remedy.Step { return s.restore("restore the backup", []string{s.Name}) }

// RejoinCommand returns the step that sets the data of installed servers aside, so that they copy that of the others.
func (s Site) RejoinCommand(names ...string) remedy.Step {
	return s.restore("rejoin the cluster", names, "--rejoin")
}

// Rejoin returns the steps that set the data of servers aside, and let them join a restored cluster.
func (s Site) Rejoin(servers Survey) (steps []remedy.Step) {
	names := servers.Names()
	rejoin := s.restore("join the restored cluster", names, "--rejoin")
	if s.Packaged { // the command stops and starts the service
		return []remedy.Step{rejoin}
	}
	if !s.Installed() {
		rejoin = remedy.MoveAway(remedy.DataDirectory).On(names...)
	}
	return append(stop(servers), rejoin, remedy.Start().On(names...))
}

// stop returns the step that stops those of the servers that run, if there are any.
func stop(servers Survey) []remedy.Step {
	if running := servers.where(func(a Answer) bool { return !a.isSilent() }); len(running) > 0 {
		return []remedy.Step{remedy.Stop().On(running.Names()...)}
	}
	return nil
}

// Restore returns the plan that replaces the data of all peers. source has the flags that choose a backup.
// The restore has --alone, which is right on any peer, and also if a machine is lost.
func (s Site) Restore(all Peers, source []string) remedy.Plan {
	const purpose = "restore the backup"
	self := []string{s.Name}
	if !s.Installed() {
		words := slices.Concat([]string{"keelson", "restore"}, source, []string{"--name=" + s.Name, "--peers=" + all.String(), "--alone"})
		return StartAnew(all, remedy.Run(purpose, words...).On(self...))
	}
	var others Survey
	for _, p := range all {
		if p.Name != s.Name {
			others = append(others, Answer{Peer: p})
		}
	}
	steps := []remedy.Step{remedy.Stop().On(all.Names()...), s.restore(purpose, self, append(slices.Clone(source), "--alone")...)}
	if !s.Packaged {
		steps = append(steps, remedy.Start().On(self...))
	}
	if len(others) > 0 {
		steps = append(steps, s.Rejoin(others)...)
	}
	return remedy.Do(steps...)
}

// StartAnew returns the plan that empties all peers, takes some steps, and starts the peers again.
func StartAnew(all Peers, meanwhile ...remedy.Step) remedy.Plan {
	names := all.Names()
	move := remedy.MoveAway(remedy.DataDirectory).On(names...)
	if all.InKubernetes() {
		move = move.Noting("In Kubernetes that means deleting all of the release's volume claims, and then its pods")
	}
	return remedy.Do(slices.Concat([]remedy.Step{remedy.Stop().On(names...), move}, meanwhile, []remedy.Step{remedy.Start().On(names...)})...)
}

// Discard returns the steps that bring servers with another history into the cluster of the member own.
func (s Site) Discard(own *peerspb.State, rivals Survey) (steps []remedy.Step) {
	if replaced := rivals.where(func(a Answer) bool { return s.Installed() && isReplaced(a.State, own) }); len(replaced) == len(rivals) {
		return s.Rejoin(rivals)
	}
	for _, a := range rivals.where(Answer.isSuperseded) {
		steps = append(steps, s.Accept(a.Name))
	}
	if serving := rivals.where(Answer.isMember).Names(); len(serving) > 0 {
		steps = append(steps, remedy.Stop().On(serving...), remedy.MoveAway(remedy.DataDirectory).On(serving...), remedy.Start().On(serving...))
	}
	return steps
}

// isReplaced reports whether a server has the data of a cluster that the restore of another has replaced.
func isReplaced(x, restored *peerspb.State) bool {
	return x.GetCluster() != restored.Cluster && lineageOf(restored).Point().Restored > lineageOf(x).Point().Restored
}

// Missing describes the servers that a member with a leader misses.
type Missing struct {
	// Servers has their last answers.
	Servers Survey
	// Restored is set if the cluster was restored, and these servers have never been its members. They may have the data from before.
	Restored bool
	// Outvoting is set if they may have the data of an earlier history, and are enough to elect a leader of their own.
	Outvoting bool
}

// Gather returns the plan that makes the missing servers members. It is empty if their answers show no step.
//
// Servers that start on the data of an earlier history give way only if they reach this member. Otherwise they elect a leader, and undo
// the restore or the recovery. So no way starts them on that data without a condition.
func (s Site) Gather(m Missing) remedy.Plan {
	silent, old := m.Servers.Silent().Names(), m.Servers.where(func(a Answer) bool { return a.isSilent() || a.isSuperseded() })
	waiting := m.Servers.where(func(a Answer) bool { return !a.isSilent() && !a.isMember() }).Names()
	switch lost := "the writes on " + remedy.List(old.Names()) + " that the restore lacks"; {
	case m.Outvoting && m.Restored && len(old) > 0 && s.Installed(): // the operator has chosen this loss, and the command refuses unless it is safe
		return remedy.Do(s.Rejoin(old)...).Losing(lost)
	case m.Outvoting && m.Restored && len(silent) > 0:
		return remedy.If(Be(silent)+" stopped", s.Rejoin(old)...).Losing(lost)
	case m.Outvoting && len(silent) > 0:
		return remedy.If("no earlier data of this cluster is left on "+remedy.List(silent), remedy.Start().On(silent...))
	case len(silent) > 0:
		return remedy.Do(remedy.Start().On(silent...))
	case len(waiting) > 0:
		return remedy.Do(remedy.Run("see what the server waits for", "keelson", "status", "--local").On(waiting...))
	}
	return nil
}

// Choice describes a superseded server, for the choice between its history and the other.
type Choice struct {
	// Own is the server's state. Survey must have it.
	Own    *peerspb.State
	Survey Survey
	// Restored is set if the other history is a later restore. Undone is set if this one is.
	Restored, Undone bool
}

// Choose returns the plan of a superseded server. Its ways keep the other history, or this one.
func (s Site) Choose(c Choice) (plan remedy.Plan) {
	self := Survey{{Peer: Peer{Name: s.Name}, State: c.Own}}
	var steps []remedy.Step
	if led, _ := c.Survey.Led(); led == nil {
		if silent := c.Survey.Silent().Names(); len(silent) > 0 {
			steps = append(steps, remedy.Start().On(silent...))
		}
		steps = append(steps, remedy.Wait("the other history has a leader"))
	}
	if c.Restored && s.Installed() {
		steps = append(steps, s.Rejoin(self)...)
	} else {
		steps = append(steps, s.Accept(s.Name))
	}
	switch {
	case c.Restored:
		plan = remedy.If("the restore was intended", steps...).Losing("the writes on " + s.Name + " that the restore lacks")
	case c.Undone:
		plan = remedy.If("you give up the restore", steps...).Losing("the restore, and " + OnlyOn(s.Name))
	default:
		plan = remedy.If("you keep the other history", steps...).Losing(OnlyOn(s.Name))
	}
	newest := c.Survey.newestKept(c.Own, s.Name)
	return plan.OrIf("you keep the data of "+s.Name, s.revive(newest, c.Survey)...).
		Losing("the writes that only the other history has, and any writes of this history that had not reached " + newest)
}

// revive returns the steps that continue with the data of one superseded server, and let all other servers copy it.
func (s Site) revive(server string, survey Survey) []remedy.Step {
	steps := []remedy.Step{s.Recover(server, "--accept-loss")}
	// Another superseded server waits until the revived one has more writes than it has. That may never happen.
	waiting := survey.where(func(a Answer) bool { return a.isSuperseded() && a.Name != server }).Names()
	if len(waiting) > 0 {
		steps = append(steps, remedy.Wait(server+" serves"))
	}
	for _, name := range waiting {
		steps = append(steps, s.Accept(name))
	}
	members := survey.where(Answer.isMember).Names()
	if len(members) == 0 {
		return steps
	}
	vacate := []remedy.Step{remedy.Stop().On(members...), remedy.MoveAway(remedy.DataDirectory).On(members...)}
	return slices.Concat(vacate, steps, []remedy.Step{remedy.Start().On(members...)})
}

// newestKept returns the name of the server that may revive the history of own. name is that of own.
func (s Survey) newestKept(own *peerspb.State, name string) string {
	if kept := s.keeping(own); len(kept) > 0 {
		return slices.MaxFunc(kept, byAge).Name
	}
	return name
}

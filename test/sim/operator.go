package sim

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/cmd/cli"
	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
)

// keelson runs the real command line, and returns what it prints. The error has what it prints as errors.
func (w *world) keelson(args ...string) (string, error) {
	shell := w.net.Host(clientHost).Start()
	defer shell.Kill()
	return w.runCommand(machine.Machine{Network: shell}, w.variables(args, shuffled(w.dice, w.members())...), args)
}

// variables returns the environment that leads a command to these servers, and logs it in.
func (w *world) variables(args []string, servers ...*node) (environ []string) {
	var endpoints []string
	for _, n := range servers {
		endpoints = append(endpoints, n.clientURL())
	}
	if !slices.ContainsFunc(args, func(arg string) bool { return strings.HasPrefix(arg, "--endpoints") }) {
		environ = append(environ, "ETCDCTL_ENDPOINTS="+strings.Join(endpoints, ","))
	}
	if w.login.wanted.Load() {
		environ = append(environ, "ETCDCTL_USER=root:"+rootPassword)
	}
	if w.plan.hosted {
		environ = append(environ, w.adminVariables()...)
	}
	return environ
}

func (w *world) runCommand(on machine.Machine, environ, args []string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Minute) // then the operator presses Ctrl-C
	defer cancel()
	var stdout, stderr bytes.Buffer
	var code int
	w.useShare(nil).Run(func() {
		code = cli.Run(ctx, &command.Program{
			Name: "keelson", Args: args, Environ: environ, Machine: on,
			Stdin: strings.NewReader(""), Stdout: &stdout, Stderr: &stderr,
		})
	})
	line := "keelson " + strings.Join(args, " ")
	w.logf("$ %s: exit code %d: %q %q", line, code, &stdout, &stderr)
	switch code {
	case 0:
		return stdout.String(), nil
	case 2:
		w.fail(promiseSimulator, "wrong usage: %s: %s", line, &stderr)
	}
	return stdout.String(), fmt.Errorf("%s: %s", line, &stderr)
}

// insist repeats a command until it succeeds, or says that it has nothing left to do.
func (w *world) insist(line string, done ...string) {
	w.tell("$ keelson %s", line)
	w.await("a command", func() error {
		_, err := w.keelson(strings.Fields(line)...)
		return unless(err, done...)
	})
}

// unless returns nil if the error has one of the texts.
func unless(err error, texts ...string) error {
	if err != nil && slices.ContainsFunc(texts, func(text string) bool { return strings.Contains(err.Error(), text) }) {
		return nil
	}
	return err
}

// status is the output of keelson status.
type status struct {
	asked      time.Time
	Well       bool
	Error      string
	Promises   []promise
	Members    []statusMember
	Conditions []struct {
		Name condition.Name
		Text string
		Plan remedy.Plan
	}
}

type statusMember struct {
	Name, Role, Error string
	Revision          int64
}

type promise struct {
	Name       condition.Promise
	State      condition.State
	Text       string
	LagSeconds int64 `json:"lag_seconds"`
}

func (s status) promise(name condition.Promise) promise {
	if i := slices.IndexFunc(s.Promises, func(p promise) bool { return p.Name == name }); i >= 0 {
		return s.Promises[i]
	}
	return promise{}
}

func (s status) keeps(name condition.Promise) bool { return s.promise(name).State == condition.Kept }

func (s status) hasVoter(n *node) bool {
	return slices.ContainsFunc(s.Members, func(m statusMember) bool { return m.Name == n.name && m.Role != "learner" })
}

func (w *world) status() (status, error) {
	asked := time.Now()
	s, err := parseStatus(w.keelson("status", "-w", "json"))
	s.asked = asked
	return s, err
}

// parseStatus takes the results of the command.
func parseStatus(out string, failed error) (s status, _ error) {
	if err := json.Unmarshal([]byte(out), &s); err != nil || s.Error != "" {
		return s, errors.Join(failed, err, errors.New(s.Error))
	}
	return s, nil
}

// setUp reports whether the flags aim at a promise.
func (w *world) setUp(p condition.Promise) bool {
	return (p != condition.Failover || w.size.Load() > 1 && !w.plan.shared) && (p != condition.Restore || hasBackups(w.plan))
}

// attend runs keelson status, and follows its plans, or only those of some conditions. It returns nil if the store was well.
func (w *world) attend(only ...condition.Name) error {
	status, err := w.status()
	if err != nil {
		return err
	}
	var ill []error
	for _, p := range condition.Promises {
		if status.keeps(p) != w.setUp(p) {
			ill = append(ill, fmt.Errorf("the promise is %+v", status.promise(p)))
		}
	}
	for _, m := range status.Members {
		if m.Error != "" {
			ill = append(ill, fmt.Errorf("%s: %s", m.Name, m.Error))
		}
	}
	for _, c := range status.Conditions {
		if len(only) > 0 && !slices.Contains(only, c.Name) {
			continue
		}
		if e, lingers := lingering[c.Name]; c.Name.Kind().Severity == condition.Advice || w.excused(e, lingers) {
			continue
		}
		ill = append(ill, fmt.Errorf("%s: %s", c.Name, c.Text))
		// The plan for a damaged value may delete its key, which the clients' model would not know. The task setQuota removes its own quota.
		if c.Name != condition.DamagedValue && (c.Name != condition.AtQuota || w.era.Load() == nil) {
			ill = append(ill, w.follow(c.Plan))
		}
	}
	return errors.Join(ill...)
}

// follow takes the first way of a plan in which the operator may take every step. It does nothing if there is no such way.
func (w *world) follow(plan remedy.Plan) error {
	i := slices.IndexFunc(plan, func(way remedy.Way) bool {
		return !slices.ContainsFunc(way.Steps, func(s remedy.Step) bool { return !w.mayTake(s) })
	})
	if i < 0 {
		return nil
	}
	for _, step := range plan[i].Steps {
		var err error
		switch step.Action {
		case remedy.ActionRun:
			err = w.paste(step)
		case remedy.ActionMoveAway:
			err = w.moveAway(step.Target)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// mayTake reports whether the operator has a hand for a step. Faults end by themselves, so the operator starts and repairs nothing.
// Only tasks and disasters change the members or replace the data, because they tell the checks what to expect.
func (w *world) mayTake(s remedy.Step) bool {
	switch s.Action {
	case remedy.ActionRun:
		changesMembers := len(s.Words) > 1 && s.Words[1] == "member"
		accepts := len(s.Words) > 2 && s.Words[2] == "accept" && (changesMembers || s.Words[1] == "backup")
		return accepts || s.Connects && s.Words[0] == "keelson" && !changesMembers
	case remedy.ActionMoveAway: // with true clocks and no disaster, such a step would hide a false alarm
		_, isSnapshot := destination.ParseSnapshotName(s.Target)
		return isSnapshot && (w.inDisaster.Load() || !w.plan.trueClocks())
	}
	return false
}

// paste runs the command of a step.
func (w *world) paste(step remedy.Step) error {
	if era := w.era.Load(); era != nil { // the remedy may be keelson reclaim
		end, err := era.AllowCompaction()
		if err != nil {
			return err
		}
		defer end()
	}
	args := slices.Clone(step.Words[1:])
	if i := slices.Index(args, "--local"); i >= 0 { // a simulated machine has no /proc
		for _, n := range w.nodes {
			if slices.Contains(step.Machines, n.name) {
				args[i] = "--data-dir=" + n.dataDir()
			}
		}
	}
	w.tell("$ %.100s", step.Words)
	_, err := w.keelson(args...)
	if err == nil {
		w.reach(pathRemedy)
	}
	return err
}

// moveAway takes a snapshot out of the backup's destination.
func (w *world) moveAway(snapshot string) error {
	w.tell("%s is moved away", snapshot)
	w.movedAway.Store(snapshot, nil)
	return w.objects(w.folder()).RemoveObject(context.Background(), snapshot)
}

// attendWaiting follows the plans for these conditions, on the servers that may have no client port.
func (w *world) attendWaiting(names ...condition.Name) (err error) {
	for _, n := range w.nodes {
		l := n.running()
		if l == nil {
			continue
		}
		for _, c := range l.list.Load().All() {
			if slices.Contains(names, c.Name) {
				err = errors.Join(err, w.follow(c.Plan))
			}
		}
	}
	return err
}

// acceptLosses follows the plans of servers that wait for a decision.
func (w *world) acceptLosses() error {
	return w.attendWaiting(condition.Superseded, condition.DamagedMember, condition.NewerBackup)
}

// settle follows the remedies until the cluster is whole and well.
func (w *world) settle() {
	w.await("a store that is well", func() error {
		if err := w.isWhole(); err != nil {
			return errors.Join(err, w.acceptLosses())
		}
		if w.plan.hosted { // a host mends itself, and its status has another form
			_, err := w.keelson("status")
			return err
		}
		return w.attend()
	})
}

// answerAlert is the operator on call for a store that is full.
func (w *world) answerAlert() {
	w.onCall.Lock()
	defer w.onCall.Unlock()
	for _, n := range w.members() {
		if s := n.store(); s != nil && len(s.Alarms()) > 0 {
			_ = w.attend(condition.NoSpace) // the alert fires again
			return
		}
	}
}

package sim

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/cli"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/status/condition"
)

// keelson runs the real command line, and returns what it prints. The error has what it prints as errors.
func (w *world) keelson(args ...string) (string, error) {
	var endpoints []string
	for _, n := range shuffled(w.dice, w.members()) {
		endpoints = append(endpoints, n.clientURL())
	}
	var environ []string
	if !slices.ContainsFunc(args, func(arg string) bool { return strings.HasPrefix(arg, "--endpoints") }) {
		environ = append(environ, "ETCDCTL_ENDPOINTS="+strings.Join(endpoints, ","))
	}
	if w.login.wanted.Load() {
		environ = append(environ, "ETCDCTL_USER=root:"+rootPassword)
	}
	if w.plan.hosted {
		environ = append(environ, w.adminVariables()...)
	}
	shell := w.net.Host(clientHost).Start()
	defer shell.Kill()
	return w.runCommand(machine.Machine{Network: shell}, environ, args)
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
		Name                  condition.Name
		Text, Remedy, Command string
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
	s := status{asked: time.Now()}
	out, failed := w.keelson("status", "-w", "json")
	if err := json.Unmarshal([]byte(out), &s); err != nil || s.Error != "" {
		return s, errors.Join(failed, err, errors.New(s.Error))
	}
	return s, nil
}

// setUp reports whether the flags aim at a promise.
func (w *world) setUp(p condition.Promise) bool {
	return (p != condition.Failover || w.size.Load() > 1 && !w.plan.shared) && (p != condition.Restore || hasBackups(w.plan))
}

// attend runs keelson status, and pastes its remedies, or only those of some conditions. It returns nil if the store was well.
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
		if m := unclearSnapshot.FindStringSubmatch(c.Text); m != nil && w.inDisaster.Load() {
			ill = append(ill, w.moveAway(m[1]))
		}
		if m := besideDrill.FindStringSubmatch(c.Text); m != nil && !w.plan.trueClocks() && status.hasReached(m[1]) {
			ill = append(ill, w.moveAway(m[2]))
		}
		if c.Name == condition.AtQuota && w.era.Load() == nil { // a restore has brought back the quota of setQuota
			ill = append(ill, w.paste("keelson quota remove /registry/pods/"))
		}
		// The remedy for a damaged value may delete its key, which the clients' model would not know.
		if line := cmp.Or(c.Command, acceptCommand.FindString(c.Remedy)); line != "" && c.Name != condition.DamagedValue {
			ill = append(ill, w.paste(line))
		}
	}
	return errors.Join(ill...)
}

func (w *world) paste(line string) error {
	if era := w.era.Load(); era != nil { // the remedy may be keelson reclaim
		end, err := era.AllowCompaction()
		if err != nil {
			return err
		}
		defer end()
	}
	w.tell("$ %.100s", line)
	_, err := w.keelson(strings.Fields(strings.ReplaceAll(line, "'", ""))[1:]...)
	if err == nil {
		w.reach(pathRemedy)
	}
	return err
}

// unclearSnapshot finds one that is dated ahead, and has lost the file with its lineage.
var unclearSnapshot = regexp.MustCompile(`(\S+) is the last, but lacks writes`)

// besideDrill finds the last snapshot of a restored store, and one that seems newer. A snapshot from before the restore does so if
// either was dated by a wrong clock.
var besideDrill = regexp.MustCompile(`(\S+) is of a restored copy, and the store has made (\S+) since`)

// hasReached reports whether the store has reached the revision of a snapshot. It is far below the snapshots of a drill.
func (s status) hasReached(snapshot string) bool {
	b, ok := backup.Parse(snapshot)
	return ok && slices.ContainsFunc(s.Members, func(m statusMember) bool { return m.Revision >= b.Revision })
}

// moveAway follows the remedy for a snapshot that keeps a restore from choosing.
func (w *world) moveAway(snapshot string) error {
	w.tell("%s is moved away", snapshot)
	w.movedAway.Store(snapshot, nil)
	return w.objects(w.folder()).RemoveObject(context.Background(), snapshot)
}

var lostSnapshots = regexp.MustCompile(`so (?:the snapshot of revision (\d+)|snapshots between revision (\d+) .* and revision (\d+)) `)

// namesMovedSnapshots reports whether a text of backup_lost names only snapshots that the operator has moved away.
func (w *world) namesMovedSnapshots(text string) bool {
	moved := []string{""}
	for name := range w.movedAway.Range {
		b, _ := backup.Parse(name.(string))
		moved = append(moved, fmt.Sprint(b.Revision))
	}
	m := lostSnapshots.FindStringSubmatch(text)
	return m != nil && !slices.ContainsFunc(m[1:], func(revision string) bool { return !slices.Contains(moved, revision) })
}

var acceptCommand = regexp.MustCompile(`keelson member accept --data-dir[ =]\S*data\b|keelson backup accept( '?--\S*[^\s.])+`)

// acceptLosses pastes the remedies of servers that wait. Only their logs have those.
func (w *world) acceptLosses() (err error) {
	for _, n := range w.nodes {
		for _, name := range []condition.Name{condition.Superseded, condition.DamagedMember, condition.NewerBackup} {
			remedy, _ := n.remedy(name)
			if line := acceptCommand.FindString(remedy); line != "" {
				err = errors.Join(err, w.paste(line))
			}
		}
	}
	return err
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

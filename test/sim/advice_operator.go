package sim

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/cluster/picture"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/status/survey"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
)

// blindOperator does exactly what the screen of keelson status shows. Its choices must depend on nothing but the status and the dice.
type blindOperator struct {
	*world
	// at is the machine of the last status. It is nil for a workstation that has the endpoints of all members.
	at *node
	// stopped and changed have the servers that leave must start, and whose settings it must take back.
	stopped, changed []*node
}

// ask runs keelson status at a random machine. If that shows nothing, it tries the next.
func (o *blindOperator) ask() (s status) {
	for _, o.at = range shuffled(o.dice, append(o.members(), nil)) {
		if o.at == nil {
			s, _ = o.status() // a status without an answer may have advice too
		} else if s, _ = parseStatus(o.runOn(o.at, "status", "-w", "json")); s.Error != "" {
			s = o.askHere()
		}
		o.tell("$ keelson status on %s: %s", o.where(), s.shownAdvice())
		if s.keeps(condition.Serves) || len(s.Conditions) > 0 {
			break
		}
	}
	return s
}

func (o *blindOperator) where() string {
	if o.at == nil {
		return "a workstation"
	}
	return o.at.name
}

// askHere returns the status of a machine whose server does not answer at a client port. The real command learns about that server from
// /proc and from systemd, which a simulated machine lacks.
func (o *blindOperator) askHere() (s status) {
	n := o.at
	here := &picture.Here{Name: n.name, Site: remedy.Site{Name: n.name, Alike: n.invited}, Alone: o.plan.shared || len(o.nodes) == 1}
	if l := n.running(); l != nil {
		here.Self = new(picture.Self)
		if list := l.list.Load(); list != nil {
			here.Self.Conditions = list.All()
		}
		if !l.ready.Load() {
			here.Self.Waits = "it has no client port"
		}
	}
	_ = n.shell(func(on machine.Machine, pkiDir string) error { // a crash meanwhile leaves the answers that have come
		e := survey.Begin(on)
		e.Here = here
		if n.invited {
			if dir, err := pki.Open(pkiDir, on); err == nil {
				survey.AsMachine(context.Background(), e, dir, survey.Patience)
			}
		}
		verdict := picture.Compose(*e).Judge()
		findings, err := json.Marshal(verdict.Findings)
		o.must(errors.Join(err, json.Unmarshal(findings, &s.Conditions)))
		o.logf("without the client port of %s the findings are: %s", n, findings)
		s.Promises = []promise{{Name: condition.Serves, State: verdict.Promises[condition.Serves].State}}
		for _, answer := range e.Overviews {
			s.Members = append(s.Members, statusMember{Name: answer.GetResponder().GetName(), Revision: answer.Revision})
		}
		return nil
	})
	if len(s.Conditions) > 0 {
		o.reach(pathAskedWaiting)
	}
	return s
}

// shownSteps returns the steps on the screen, from top to bottom.
func (s status) shownSteps() (steps []remedy.Step) {
	for _, c := range s.Conditions {
		if way, ok := c.Plan.Sure(); ok {
			steps = append(steps, way.Steps...)
		}
	}
	return steps
}

// shownAdvice returns the names of the conditions with their steps on the screen, for the story.
func (s status) shownAdvice() string {
	shown := []string{"serving is " + string(s.promise(condition.Serves).State)}
	for _, c := range s.Conditions {
		if way, ok := c.Plan.Sure(); ok && way.Steps[0].Action != remedy.ActionQuote {
			shown = append(shown, fmt.Sprintf("%s %q", c.Name, remedy.Plan{way}.String()))
		} else {
			shown = append(shown, string(c.Name))
		}
	}
	return strings.Join(shown, ", ")
}

// hand returns the function that does a step on one machine. It returns nil for a step that the simulator cannot do.
func (o *blindOperator) hand(step remedy.Step) func(*node) {
	switch step.Action {
	case remedy.ActionStart:
		return (*node).enable
	case remedy.ActionStop:
		return o.stop
	case remedy.ActionRestart:
		return func(n *node) {
			n.stop()
			n.enable()
		}
	case remedy.ActionSet, remedy.ActionUnset:
		return func(n *node) {
			o.changed = append(o.changed, n)
			n.change(func() { n.advised = append(n.advised, step) })
		}
	case remedy.ActionRenew:
		return o.issueCertificate
	case remedy.ActionMoveAway:
		return func(n *node) { o.moveAway(n, step.Target) }
	case remedy.ActionRun:
		if len(step.Words) > 1 && step.Words[0] == "keelson" {
			return func(n *node) { o.paste(n, step) }
		}
	}
	return nil
}

func (o *blindOperator) hasHand(step remedy.Step) bool { return o.hand(step) != nil }

// take does a step on each of its machines. A step that names none is done where the operator is.
func (o *blindOperator) take(step remedy.Step) {
	do := o.hand(step)
	if do == nil {
		return
	}
	machines := slices.DeleteFunc(o.servers(), func(n *node) bool { return !isOn(step, n.name) })
	if len(step.Machines) == 0 {
		machines = []*node{cmp.Or(o.at, pick(o.dice, o.members()...))}
	}
	for _, n := range machines {
		o.tell("  on %s: %s %s", n, step.Action, step.Target)
		do(n)
	}
}

func (o *blindOperator) stop(n *node) {
	o.stopped = append(o.stopped, n)
	n.stop()
}

// moveAway knows the snapshots in the destination, and the directories of a server's data.
func (o *blindOperator) moveAway(n *node, target string) {
	if _, isSnapshot := destination.ParseSnapshotName(target); isSnapshot {
		_ = o.world.moveAway(target) // the destination may be away
	} else if target == remedy.DataDirectory || dataPath.MatchString(target) {
		o.stop(n)
		n.wipe()
	}
}

var (
	// mountPath matches the directory of a node's disks, and then one mount point. dataPath matches the directories with all its data.
	mountPath = regexp.MustCompile(`/[^=, ]*/disks/\d+/(` + dataMount + "|" + walMount + "|" + pkiMount + ")")
	dataPath  = regexp.MustCompile(mountPath.String() + `/(data|data/member|wal)$`)
)

// paste runs the command of a step. The next status shows whether that has helped.
func (o *blindOperator) paste(n *node, step remedy.Step) {
	var args []string
	for _, word := range step.Words[1:] {
		switch {
		case word != "--local": // each crash has moved the disks to a new directory
			args = append(args, mountPath.ReplaceAllString(word, filepath.Dir(filepath.Dir(n.dataDir()))+"/$1"))
		case !step.Connects && step.Words[1] != "status": // runOn leads the others to the machine's own server
			args = append(args, "--data-dir="+n.dataDir())
		}
	}
	_, _ = o.runOn(n, args...)
}

// runOn runs the command line on a machine. Its endpoint is that machine's server.
func (o *blindOperator) runOn(n *node, args ...string) (out string, _ error) {
	err := n.shell(func(on machine.Machine, _ string) (err error) {
		out, err = o.runCommand(on, o.variables(args, n), args)
		return err
	})
	return out, err
}

// leave takes back what the operator has done to the servers, so that the next episode begins with the plan's settings.
func (o *blindOperator) leave() {
	for _, n := range o.changed {
		n.stop()
		n.change(func() { n.advised = nil })
	}
	each(slices.Concat(o.changed, o.stopped), (*node).enable)
}

// withAdvice returns a server's flags after the steps that have set or removed some.
func withAdvice(flags []string, steps []remedy.Step) []string {
	for _, step := range steps {
		flag := "--" + step.Target
		flags = slices.DeleteFunc(flags, func(f string) bool { return f == flag || strings.HasPrefix(f, flag+"=") })
		if step.Action == remedy.ActionSet {
			flags = append(flags, flag+"="+step.Value)
		}
	}
	return flags
}

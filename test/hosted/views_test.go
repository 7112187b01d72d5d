package hosted

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/operator"
)

// This file compares the views of a host's conditions.

const socket = " --admin-socket=admin.sock"

type shownCondition struct {
	Store, Name, Severity, Since, Text, Remedy, Command string
	Plan                                                remedy.Plan
}

// shell runs a line as an operator would paste it on the first host. It returns the standard output.
func (m *mishap) shell(line string) (string, error) {
	cmd := exec.CommandContext(m.t.Context(), "sh", "-c", line)
	cmd.Dir = m.File("host0")
	cmd.Env = append(os.Environ(), "PATH="+filepath.Dir(m.binary)+":"+os.Getenv("PATH"))
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s: %w\n%s%s", line, err, out, &stderr)
	}
	return string(out), err
}

func (m *mishap) paste(line string) string {
	m.t.Helper()
	if line == "" {
		m.t.Fatal("there is no command")
	}
	out, err := m.shell(line)
	assert.OK(m.t, err)
	return out
}

// as returns the flags of a client with a certificate that the site has saved.
func (m *mishap) as(name string) string {
	return fmt.Sprintf(" --endpoints=https://%s --cacert=../ca.crt --cert=../%s.crt --key=../%[2]s.key", m.Hosts[0].Endpoint, name)
}

// view returns the conditions in the JSON of a command.
func (m *mishap) view(command string) ([]shownCondition, error) {
	out, failed := m.shell("keelson " + command + socket + " -w json")
	var v struct {
		Well       *bool
		Error      string
		Conditions []shownCondition
		Stores     json.RawMessage
	}
	if json.Unmarshal([]byte(out), &v) != nil || v.Error != "" {
		return nil, fmt.Errorf("%s has no result: %v", command, failed)
	}
	var stores []struct {
		Name       string
		Conditions []shownCondition
	}
	_ = json.Unmarshal(v.Stores, &stores) // status has a number there
	for _, s := range stores {
		for _, c := range s.Conditions {
			c.Store = s.Name
			v.Conditions = append(v.Conditions, c)
		}
	}
	well := !slices.ContainsFunc(v.Conditions, func(c shownCondition) bool { return c.Severity != "advice" }) && !strings.Contains(out, `"state":"not_known"`)
	if v.Well != nil && (*v.Well != well || well != (failed == nil)) {
		m.t.Fatalf("the verdict or the exit code (%v) does not fit:\n%s", failed, out)
	}
	for _, c := range v.Conditions {
		operator.Parses(m.t, m.binary, c.Plan)
	}
	return v.Conditions, nil
}

func (m *mishap) inMetric(name, store string) bool {
	resp, err := http.Get(m.metrics + "/metrics")
	assert.OK(m.t, err)
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	assert.OK(m.t, err)
	return strings.Contains(string(body), fmt.Sprintf("keelson_condition{name=%q,store=%q} 1", name, store))
}

// awaitIn waits until a command shows a condition. One of the host, whose store is "", must not stand for a store too.
func (m *mishap) awaitIn(command, name, store string) (found shownCondition) {
	m.t.Helper()
	await.Success(m.t, name+" in "+command, func(context.Context) error {
		all, err := m.view(command)
		same := slices.DeleteFunc(slices.Clone(all), func(c shownCondition) bool { return c.Name != name || store != "" && c.Store != store })
		if len(same) != 1 || same[0].Store != store || same[0].Severity == "" || same[0].Since == "" {
			return fmt.Errorf("got %+v, %v", all, err)
		}
		found = same[0]
		return nil
	})
	return found
}

// see waits until all views have a condition, and returns that of keelson status.
func (m *mishap) see(name, store string) shownCondition {
	m.t.Helper()
	c := m.awaitIn("status", name, store)
	m.awaitIn("top", name, store)
	m.awaitIn("store list", name, store)
	await.Until(m.t, name+" in the metric", func() bool { return m.inMetric(name, store) })
	screen, _ := m.shell("keelson status --dial-timeout=1m" + socket)
	if m.t.Log(screen); !strings.Contains(screen, name) {
		m.t.Errorf("the screen lacks %s", name)
	}
	way, _ := c.Plan.Sure()
	grouped := strings.Contains(strings.Join(strings.Fields(screen), " "), "also holds in")
	for _, step := range way.Steps {
		if len(step.Words) > 0 && !strings.Contains(screen, "  "+step.Words.String()+"\n") && !grouped {
			m.t.Errorf("the screen lacks the line %s", step.Words)
		}
	}
	return c
}

// operating says how the provider follows a plan.
type operating struct {
	way int
	// hands are the abilities beyond running commands.
	hands operator.Hands
	// choices has pairs of a word in capitals and its value.
	choices []string
}

// follow carries out a way of the plan, and returns what its commands have printed.
func (m *mishap) follow(c shownCondition, o operating) (out string) {
	m.t.Helper()
	if o.way >= len(c.Plan) {
		m.t.Fatalf("the plan has no way %d: %v", o.way, c.Plan)
	}
	hands := operator.Hands{remedy.ActionRun: func(step remedy.Step, _ string) {
		out += m.paste(strings.NewReplacer(o.choices...).Replace(step.Words.String()))
	}}
	maps.Copy(hands, o.hands)
	operator.Follow(m.t, c.Name, c.Plan[o.way], hands)
	return out
}

// cure follows the plan that keelson status gives, and waits for the end of the condition.
func (m *mishap) cure(name, store string, o operating) string {
	m.t.Helper()
	out := m.follow(m.see(name, store), o)
	m.seeEnd(name, store)
	return out
}

// repairing returns the hand for one action on one target.
func (m *mishap) repairing(action remedy.Action, target string, repair func() error) operating {
	return operating{hands: operator.Hands{action: operator.Only(m.t, target, func() { assert.OK(m.t, repair()) })}}
}

// findsOut is for a condition without a way. It repairs the fault as an operator does who has found the cause.
func (m *mishap) findsOut(c shownCondition, repair func() error) {
	m.t.Helper()
	operator.Follow(m.t, c.Name, c.Plan[0], operator.Hands{remedy.ActionQuote: func(remedy.Step, string) { assert.OK(m.t, repair()) }})
}

// accepting chooses the way of a plan that accepts a loss.
func (m *mishap) accepting(c shownCondition) operating {
	m.t.Helper()
	i := slices.IndexFunc(c.Plan, func(way remedy.Way) bool { return way.Loses != "" && slices.Contains(way.Steps[0].Words, "accept") })
	if i < 0 {
		m.t.Fatalf("no way accepts a loss: %v", c.Plan)
	}
	return operating{way: i}
}

// wantValue fails unless a store's key k has the value.
func (m *mishap) wantValue(store, value string) {
	m.t.Helper()
	assert.OK(m.t, m.Save(store, m.CA.Client(store)))
	m.paste("keelson get k --dial-timeout=1m --command-timeout=1m" + m.as(store) + " | grep " + value)
}

func (m *mishap) seeEnd(name, store string) {
	m.t.Helper()
	await.Success(m.t, "the end of "+name, func(context.Context) error {
		all, err := m.view("status")
		if m.inMetric(name, store) || slices.ContainsFunc(all, func(c shownCondition) bool { return c.Name == name && c.Store == store }) {
			return fmt.Errorf("got %+v", all)
		}
		return err
	})
}

// wantWithheld fails if a store's own status says anything about the host. It returns that status.
func (m *mishap) wantWithheld(store string) string {
	m.t.Helper()
	assert.OK(m.t, m.Save(store, m.CA.Client(store)))
	out, _ := m.shell("keelson status -w json --dial-timeout=1m" + m.as(store))
	if !strings.Contains(out, `"keys"`) {
		m.t.Fatalf("the customer has no status:\n%s", out)
	}
	for _, secret := range []string{filepath.Dir(m.dir), "free_disk", "admin.sock", "--backup-", "--quota-backend-bytes"} {
		if strings.Contains(out, secret) {
			m.t.Errorf("the customer sees %q:\n%s", secret, out)
		}
	}
	return out
}

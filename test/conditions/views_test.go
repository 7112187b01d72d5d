package conditions

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/operator"
)

// status is the JSON of "keelson status", as a script knows it.
type status struct {
	Well    bool
	Error   string
	Keys    *int64
	Notes   []string
	Members []struct {
		Name, Role, Error string
		Bytes             int64
		Quota             int64 `json:"quota_bytes"`
		FreeDisk          int64 `json:"free_disk_bytes"`
	}
	Conditions []entry
	Promises   []struct{ State condition.State }

	text string
}

type entry struct {
	Name                  condition.Name
	Severity              condition.Severity
	Since                 time.Time
	Text, Remedy, Command string
	Plan                  remedy.Plan
}

func (st status) find(name condition.Name) *entry {
	if i := slices.IndexFunc(st.Conditions, func(e entry) bool { return e.Name == name }); i >= 0 {
		return &st.Conditions[i]
	}
	return nil
}

func (st status) has(name condition.Name) bool { return st.find(name) != nil }

// sound reports whether all is well, apart from what the machine of a test may really have.
func (st status) sound() bool {
	for _, m := range st.Members {
		if m.Error != "" {
			return false
		}
	}
	ofMachine := false
	for _, e := range st.Conditions {
		if e.Name == condition.SlowDisk || e.Name == condition.DiskLow {
			ofMachine = true
		} else if e.Severity != condition.Advice {
			return false
		}
	}
	return st.Well != ofMachine
}

// betweenCommands keeps a wait from starting many programs.
const betweenCommands = 500 * time.Millisecond

// awaitJSON repeats a command until its output is as wanted.
func awaitJSON[T any](s *server, want func(T) bool, args ...string) (result T, text string, code int) {
	s.t.Helper()
	s.await(args[0], func(ctx context.Context) error {
		result = *new(T)
		text, code = s.run(append(args, "-w", "json")...)
		if json.Unmarshal([]byte(text), &result) == nil && want(result) {
			return nil
		}
		wait.Sleep(ctx, betweenCommands)
		return errors.New(text)
	})
	return result, text, code
}

// awaitStatus also checks the exit code.
func (s *server) awaitStatus(want func(status) bool, flags ...string) status {
	s.t.Helper()
	st, text, code := awaitJSON(s, want, append([]string{"status"}, flags...)...)
	counts := slices.ContainsFunc(st.Conditions, func(e entry) bool { return e.Severity != condition.Advice })
	if st.Well && (code != 0 || counts) || !st.Well && code != 1 {
		s.t.Errorf("the exit code is %d for %s", code, text)
	}
	for _, e := range st.Conditions {
		operator.Parses(s.t, launch.Binary(s.t, keelson), e.Plan)
	}
	st.text = text
	return st
}

type finding struct {
	Kind      string
	Condition condition.Name
	Severity  condition.Severity
}

func (s *server) awaitFindings(want func([]finding) bool) {
	s.t.Helper()
	_, text, _ := awaitJSON(s, func(r struct{ Findings []finding }) bool { return r.Findings != nil && want(r.Findings) }, "top")
	ofCorrupt := strings.Contains(text, `"fenced"`) || strings.Contains(text, `"corrupt"`) // only etcdctl disarms that alarm
	if strings.Contains(text, "etcdctl") && !ofCorrupt {
		s.t.Errorf("top needs etcdctl: %s", text)
	}
}

func (s *server) awaitMetric(name condition.Name, value int) {
	s.t.Helper()
	line := fmt.Sprintf("keelson_condition{name=%q} %d\n", name, value)
	s.await(line, func(context.Context) error {
		resp, err := http.Get("http://" + s.metrics + "/metrics")
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		if page, _ := io.ReadAll(resp.Body); !strings.Contains(string(page), line) {
			return errors.New("the line is missing")
		}
		return nil
	})
}

// shows waits until all three views have a condition.
func (s *server) shows(name condition.Name) {
	s.t.Helper()
	e := s.awaitStatus(func(st status) bool { return st.has(name) }).find(name)
	if e.Severity != name.Kind().Severity || e.Since.IsZero() || e.Text == "" || e.Remedy == "" {
		s.t.Errorf("the condition is %+v", e)
	}
	want := finding{string(name), name, e.Severity}
	if name == condition.BackupLate || name == condition.BackupFailing {
		want.Kind = "old_backup"
	}
	s.awaitFindings(func(all []finding) bool { return slices.Contains(all, want) == (name != condition.NoBackup) })
	s.awaitMetric(name, 1)
}

// ends waits until no view has a condition.
func (s *server) ends(name condition.Name) {
	s.t.Helper()
	s.awaitStatus(func(st status) bool { return st.Keys != nil && !st.has(name) })
	s.awaitFindings(func(all []finding) bool {
		return !slices.ContainsFunc(all, func(f finding) bool { return f.Condition == name })
	})
	s.awaitMetric(name, 0)
}

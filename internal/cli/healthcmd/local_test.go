package healthcmd

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/local"
	"github.com/keelson-io/keelson/internal/status/nameplate"
	"github.com/keelson-io/keelson/internal/status/top"
	"github.com/keelson-io/keelson/test/kit/ports"
)

func TestBesideStoppedServer(t *testing.T) {
	var out strings.Builder
	p := &command.Program{Proc: t.TempDir(), Stdout: &out, Stderr: &out}
	p.Flags = command.NewFlags(p)
	c := new(statusCommand)
	c.Define(p.Flags)
	c.client.Endpoints = ports.Address(t) // in place of the default
	if err := c.Run(t.Context(), p, nil); err == nil || !strings.Contains(out.String(), "No server runs on this machine") {
		t.Errorf("got the error %v and:\n%s", err, &out)
	}
}

// The note does not repeat the condition for which a server waits.
func TestWaitsForCondition(t *testing.T) {
	const short = "it waits until newer_backup has ended"
	for _, c := range []struct{ why, waitsFor, want string }{
		{"any words", "newer_backup", short},
		{"the backup is newer. Restore it", "", short}, // an older server
		{"any words", "", "any words"},
	} {
		server := new(local.Server)
		server.Reason, server.WaitsFor = c.why, c.waitsFor
		server.Conditions = []nameplate.Condition{{Name: "newer_backup", Severity: "critical", Text: "the backup is newer"}}
		s := emptyStatus()
		if s.addLocal(server, nil); len(s.Notes) != 1 || !strings.Contains(s.Notes[0], c.want) {
			t.Errorf("%+v: got %q", c, s.Notes)
		}
	}
}

func TestStatusKeepsTheSignOfAHost(t *testing.T) {
	c := new(statusCommand)
	c.client.CertFile = "admin.crt"
	for err, want := range map[error]bool{
		errors.Join(fmt.Errorf("host:2379: %w", top.ErrUnsupported)): true,
		errors.New("log in: unknown service etcdserverpb.Auth"):      true,
		errors.New("connection refused"):                             false,
	} {
		if c.client.MayBeAdministrator(unanswered(err).cause) != want {
			t.Errorf("%v: want %t", err, want)
		}
	}
}

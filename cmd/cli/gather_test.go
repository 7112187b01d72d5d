package cli

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/command"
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

func TestStatusKeepsTheSignOfAHost(t *testing.T) {
	c := new(statusCommand)
	c.client.CertFile = "admin.crt"
	for err, want := range map[error]bool{
		errors.Join(fmt.Errorf("host:2379: %w", top.ErrUnsupported)): true,
		errors.New("log in: unknown service etcdserverpb.Auth"):      true,
		errors.New("connection refused"):                             false,
	} {
		s := emptyStatus()
		if s.addSilence(err); c.client.MayBeAdministrator(s.cause) != want {
			t.Errorf("%v: want %t", err, want)
		}
	}
}

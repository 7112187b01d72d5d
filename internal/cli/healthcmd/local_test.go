package healthcmd

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/test/ports"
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

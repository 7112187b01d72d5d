package certcmd

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cluster/trust"
)

// CertRevoke is "keelson cert revoke".
var CertRevoke = &command.Command{
	Name:    "cert revoke",
	Summary: "Revoke a client's certificates, and close their connections.",
	Examples: [2]string{
		"keelson cert revoke alice --dry-run",
		"keelson cert revoke 5c1e0f6b7d2a49e3b8a1c07d9f3e62a4d0b57c18",
	},
	Usage: []string{"NAME|SERIAL [flags]"},
	Details: `A NAME revokes all certificates of that client. A SERIAL from 'keelson cert list' revokes one certificate. A
revocation cannot be undone: to let the client in again, issue a new certificate. The exit code is 1 if a machine has not
confirmed the change.`,
	Needs:     "the client's NAME or a SERIAL",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(revokeCommand) },
}

type revokeCommand struct {
	machine
	dryRun bool
}

func (c *revokeCommand) Define(f *command.Flags) {
	f.DryRun("list the certificates that would be revoked", &c.dryRun)
	f.Output("the certificates")
	c.define(f)
}

// sameSerial also accepts the spelling of openssl, with capitals, colons and leading zeros.
func sameSerial(serial, typed string) bool {
	return serial == strings.TrimLeft(strings.ToLower(strings.ReplaceAll(typed, ":", "")), "0")
}

func (c *revokeCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	if err := c.open(p); err != nil {
		return err
	}
	r, err := c.Read(ctx)
	if err != nil {
		return err
	}
	chosen := slices.DeleteFunc(certificatesOf(r, c.Survey(ctx)), func(x *certificate) bool { return x.Name != args[0] && !sameSerial(x.Serial, args[0]) })
	if m, isMachine := r.Named(args[0]); len(chosen) == 0 && isMachine {
		return fmt.Errorf("%s is a machine, not a client. To remove it permanently, run: %s", m.Name, c.command("member", "evict", m.Name))
	}
	if len(chosen) == 0 {
		return fmt.Errorf("no certificate has the name or the serial number %q: see %s", args[0], c.command("cert", "list"))
	}
	result := map[string]any{"changed": !c.dryRun, "certificates": chosen}
	count := units.Count(len(chosen), "certificate")
	if c.dryRun {
		return p.Result(result, "This would revoke "+count+":\n"+table(chosen, p.Machine.Now())+"Nothing was changed.")
	}
	err = c.Change(ctx, func(r *trust.Record) error {
		for _, x := range chosen {
			r.Revoke(x.Serial, x.Client)
		}
		return nil
	})
	if err != nil {
		return err
	}
	for _, x := range chosen {
		x.Revoked, x.Connections = true, 0
	}
	return c.confirm(ctx, p, result, "Revoked "+count+", and closed the connections:\n"+table(chosen, p.Machine.Now()))
}

// confirm spreads the record, and prints the result. It fails if a machine may still trust what the change has ended.
func (m *machine) confirm(ctx context.Context, p *command.Program, result map[string]any, text string) error {
	warning := m.spread(ctx)
	result["confirmed"] = warning == ""
	if err := p.Result(result, text+warning); err != nil || warning == "" {
		return err
	}
	return command.ErrReported
}

package setupcmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/server/config"
)

// CertRotateCA is "keelson cert rotate-ca".
var CertRotateCA = &command.Command{
	Name:    "cert rotate-ca",
	Summary: "Rotate the CA, in two steps and without downtime.",
	Examples: [2]string{
		"keelson cert rotate-ca",
		"keelson cert rotate-ca --finish --dry-run",
	},
	Usage: []string{"[flags]", "--finish [--force] [flags]"},
	Details: `The first step creates a new CA, and sends its key to every machine in 'keelson cert list'. All of these machines must
be reachable, so first evict any machine that is lost or stolen. Old certificates keep working. Next, give each client new files
with 'keelson cert issue', and restart the client.

The second step, --finish, stops trusting the old CA. If clients still depend on an old certificate, it refuses and lists them.`,
	Synonyms:  []string{"cert rotate"},
	NewRunner: func() command.Runner { return new(rotateCommand) },
}

type rotateCommand struct {
	thisMachine
	finish, force, dryRun bool
}

func (c *rotateCommand) Define(f *command.Flags) {
	f.Own("--finish", "take the second step: refuse all certificates of the old CA, and close their connections", &c.finish)
	f.Own("--force", "with --finish: continue even if clients still depend on an old certificate, or a machine is unreachable", &c.force)
	f.DryRun("say what the step would do", &c.dryRun)
	f.Output("the trusted CAs, and the clients that need a new certificate")
	c.define(f)
}

func (c *rotateCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	if c.force && !c.finish {
		return command.UsageError("--force is only for --finish. The first step needs all machines: remove a lost one with keelson member evict")
	}
	if err := c.open(p); err != nil {
		return err
	}
	r, err := c.Read(ctx)
	switch {
	case err != nil:
		return err
	case c.finish:
		return c.end(ctx, p, r)
	}
	return c.begin(ctx, p, r)
}

var errChanged = errors.New("the machines or the CAs have changed meanwhile: run the command again")

// unchanged returns an error unless the checks of the command still hold for r.
func unchanged(checked, r *trust.Record) error {
	same := func(a, b trust.Machine) bool { return a.ID() == b.ID() }
	if r.NewestCA() != checked.NewestCA() || !slices.EqualFunc(r.List(), checked.List(), same) {
		return errChanged
	}
	return nil
}

// begin starts a rotation, but only while all machines answer and none is leaving. A machine that does not answer may be stolen, and
// must not get the key of the new CA. During a rotation begin starts another, because a second machine may have been stolen.
func (c *rotateCommand) begin(ctx context.Context, p *command.Program, checked *trust.Record) error {
	if old, err := c.Signer(checked); err == nil { // otherwise the survey names this machine
		if err := old.CheckRotation(); err != nil {
			return err
		}
	}
	if lines := unconfirmed(c.Survey(ctx)); len(lines) > 0 {
		return fmt.Errorf("each listed machine would get the new CA's key, so all must be reachable. Start these machines, or remove a lost or stolen one "+
			"with keelson member evict:\n%s",
			strings.Join(lines, "\n"))
	}
	machines := trust.Names(checked.List())
	if c.dryRun {
		return p.Result(c.result(nil), "This would create a new CA, and give its key to these machines: "+machines+".\nNothing was changed.")
	}
	err := c.Change(ctx, func(r *trust.Record) error {
		old, err := c.Signer(r)
		if err = errors.Join(err, unchanged(checked, r)); err != nil {
			return err
		}
		return r.Rotate(old)
	})
	if err != nil {
		return err
	}
	now := p.Machine.Now()
	behind := dependents(c.Record(), certificatesOf(c.Record(), c.Survey(ctx)), now)
	steps := "1. Keep a new copy of " + c.Path(config.PKISignerFile) + " on another machine.\n" +
		"2. Give each client new files, and restart it: " + c.command("cert", "issue", "NAME", "--out", "DIR") + "\n"
	text := "A new CA signs all new certificates. These machines have its key: " + machines + ". Old certificates keep working, but unused join tokens are no longer valid.\n\n" +
		steps + "3. Stop trusting the old CA: " + c.command("cert", "rotate-ca", "--finish") + "\n"
	if checked.Stranded() {
		text = "A new CA signs all new certificates. These machines have its key: " + machines + ". The old CA was retired, so no old certificate works.\n\n" + steps
	}
	if len(behind) > 0 {
		text += "\n" + table(behind, now)
	}
	return c.confirm(ctx, p, c.result(behind), text)
}

func (c *rotateCommand) result(behind []*certificate) map[string]any {
	return map[string]any{"changed": !c.dryRun, "trusted_cas": c.Record().TrustedCAs(), "old_certificates": append([]*certificate{}, behind...)}
}

// dependents returns the old certificates that a client still needs: it is connected with one, has not been seen with a new one
// since it last was, or was never given a new one.
func dependents(r *trust.Record, all []*certificate, now time.Time) []*certificate {
	return slices.DeleteFunc(slices.Clone(all), func(c *certificate) bool {
		switch {
		case !c.OldCA, c.Revoked:
			return true
		case c.Connections > 0:
			return false
		case c.LastUsed.IsZero():
			return !now.Before(c.Expires) || r.Succeeded(c.Client)
		}
		return slices.ContainsFunc(all, func(x *certificate) bool { return x.Name == c.Name && !x.OldCA && !x.LastUsed.IsZero() })
	})
}

func (c *rotateCommand) end(ctx context.Context, p *command.Program, checked *trust.Record) error {
	if !checked.Rotating() {
		c.dryRun = true
		return c.confirm(ctx, p, c.result(nil), "No rotation is under way: only one CA is trusted. To begin one, run: "+c.command("cert", "rotate-ca")+"\n")
	}
	now, answers := p.Machine.Now(), c.Survey(ctx)
	behind := dependents(checked, certificatesOf(checked, answers), now)
	var obstacles string
	if len(behind) > 0 {
		obstacles = "These clients still depend on a certificate of the old CA. Make sure that each client has new files from keelson cert issue, " +
			"and restart it. Revoke the certificate of a client that is gone:\n" + table(behind, now)
	}
	if lines := unconfirmed(answers); len(lines) > 0 {
		obstacles += "These machines may have clients with old certificates:\n" + strings.Join(lines, "\n") + "\n"
	}
	if refused := obstacles != "" && !c.force; refused || c.dryRun {
		c.dryRun = true
		if !refused {
			return p.Result(c.result(behind), obstacles+"This would stop trusting the old CA.\nNothing was changed.")
		}
		return errors.Join(p.Result(c.result(behind), obstacles+"Nothing was changed. --force finishes the rotation anyway."), command.ErrReported)
	}
	err := c.Change(ctx, func(r *trust.Record) error {
		err := unchanged(checked, r)
		r.Retire()
		return err
	})
	if err != nil {
		return err
	}
	text := "The old CA is no longer trusted. The servers refuse its certificates, and have closed their connections.\n"
	if len(behind) > 0 {
		text += "These clients need a new certificate:\n" + table(behind, now)
	}
	return c.confirm(ctx, p, c.result(behind), text)
}

package setupcmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strings"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/installed"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/remedy"
)

// This file has the commands that manage a cluster which "keelson init" has made: "keelson cert", "keelson member invite" and "keelson
// member evict". They run on one of its machines, and call with that machine's key. The rules are in internal/cluster/trust/DESIGN.md.

const onAMachine = "Run the command as root on any machine of a cluster that was set up with keelson init, or give its --dir"

// thisMachine is what the commands have in common.
type thisMachine struct {
	dir string
	*pki.Admin
	witness bool
	place   *installed.Layout
	// witnessPlace is the value of --witness.
	witnessPlace destination.Destination
}

func (m *thisMachine) define(f *command.Flags) {
	installed.DefineDir(f, &m.dir)
	resolve.DefineLocal(f)
}

// open reads this machine's settings and keys.
func (m *thisMachine) open(p *command.Program) (err error) {
	resolver := resolve.For(p.Flags)
	if m.dir, err = resolver.SetupDir(m.dir); err != nil {
		return err
	}
	server, err := resolver.Installed(m.dir)
	switch {
	case errors.Is(err, installed.ErrNoSettings), errors.Is(err, installed.ErrNotInstalled), errors.Is(err, fs.ErrPermission):
		return fmt.Errorf("%w. %s", err, onAMachine)
	case err != nil:
		return err
	case server.Options.PKIDir == "":
		return errors.New("this server was not set up by keelson init or keelson join, and Keelson does not touch certificates from elsewhere. " + onAMachine)
	}
	o := &server.Options
	dir, err := pki.Open(o.PKIDir, p.Machine)
	if errors.Is(err, fs.ErrPermission) {
		return fmt.Errorf("%w. %s", err, onAMachine)
	}
	m.Admin, m.witness = &pki.Admin{Dir: dir}, o.Witness != ""
	m.place = server.Layout
	m.witnessPlace, _ = o.WitnessDestination() // the server refuses an invalid one
	return err
}

// command returns the line of another command on this machine.
func (m *thisMachine) command(words ...string) string {
	return remedy.Keelson(m.dir, words...).String()
}

// unconfirmed returns a line for each machine that may not use the newest record.
func unconfirmed(answers []pki.Answer) (lines []string) {
	for _, a := range answers {
		switch {
		case a.Err != nil:
			lines = append(lines, fmt.Sprintf("  %s does not respond: %v", a.Name, a.Err))
		case a.Failure != "":
			lines = append(lines, fmt.Sprintf("  %s: %s", a.Name, human.Escape(a.Failure)))
		}
	}
	return lines
}

// spread gives the record to all machines. It returns a paragraph about those that have not confirmed it, or "".
func (m *thisMachine) spread(ctx context.Context) (warning string) {
	lines := unconfirmed(m.Survey(ctx))
	if len(lines) == 0 {
		return ""
	}
	return "These machines have not confirmed the change. Each applies it as soon as it reaches the others:\n" + strings.Join(lines, "\n") + "\n"
}

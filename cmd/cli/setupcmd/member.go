package setupcmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"strings"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/cluster/witness"
	"github.com/keelson-io/keelson/internal/status/survey"
)

// MemberInvite is "keelson member invite".
var MemberInvite = &command.Command{
	Name:    "member invite",
	Summary: "Print a 'keelson join' command that adds one machine to the cluster.",
	Examples: [2]string{
		"keelson member invite",
		"keelson member invite --valid-for 10m -w json",
	},
	Usage: []string{"[flags]"},
	Details: `The token in that command works once, and for at most an hour. Keep it secret: the machine that uses it gets all data,
and the CA's private key. Run this command as root on any machine of a cluster that was set up with 'keelson init'. If you
have added a witness to the settings of a single server, the command also creates the witness's directory.`,
	Synonyms:  []string{"invite", "token"},
	NewRunner: func() command.Runner { return new(inviteCommand) },
}

type inviteCommand struct {
	thisMachine
	holds time.Duration
}

func (c *inviteCommand) Define(f *command.Flags) {
	c.holds = trust.MaxInvitationTime
	f.Own("--valid-for DURATION", "how long the token is valid; 1h if not given, which is also the maximum", &c.holds)
	f.Output("the token, and when it expires")
	c.define(f)
}

func (c *inviteCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	if c.holds < time.Second || c.holds > trust.MaxInvitationTime {
		return command.UsageError("--valid-for must be from 1s to 1h")
	}
	switch err := c.open(p); {
	case err != nil && !errors.Is(err, fs.ErrPermission):
		return fmt.Errorf("%w. To add machines to a server that runs in kine's place, first copy its data with keelson init --from: "+
			"see docs/advanced/kine.md#grow-to-three-machines", err)
	case err != nil:
		return err
	}
	if err := c.prepareWitness(ctx); err != nil {
		return fmt.Errorf("the witness %s cannot be used: %w", c.witnessPlace, err)
	}
	var token trust.Token
	var now time.Time
	err := c.Change(ctx, func(r *trust.Record) (err error) {
		now = p.Machine.Now()
		token, err = r.Invite(c.KeyID(), now, c.holds)
		return err
	})
	if err != nil {
		return err
	}
	p.Note(fmt.Sprintf("Run this as root on the new machine, within %s. It works once:", human.Roughly(c.holds)))
	return p.Result(map[string]any{"token": token.Encode(), "expires": now.Add(c.holds).UTC().Truncate(time.Second)}, "keelson join "+token.Encode())
}

// prepareWitness does for a witness that was added to the settings what "keelson init --witness" does. The server may lack the permission.
// It acts only for the first machine: with more of them, a missing directory is more likely a share that is not mounted.
func (c *inviteCommand) prepareWitness(ctx context.Context) error {
	dir := c.witnessPlace.Dir()
	if !filepath.IsAbs(dir) || len(c.Peers()) != 1 { // a bucket needs no preparation
		return nil
	}
	if err := c.place.MakeDir(filepath.Clean(dir)); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	return witness.Probe(ctx, witness.NewDir(dir)) // the probe stays, and shows join that the share is mounted
}

// MemberEvict is "keelson member evict".
var MemberEvict = &command.Command{
	Name:    "member evict",
	Summary: "Remove a machine from the cluster permanently, and revoke its key.",
	Examples: [2]string{
		"keelson member evict c --dry-run",
		"keelson member evict c --yes",
	},
	Usage: []string{"NAME [flags]"},
	Details: `Use this command for a machine that is retired or stolen, in a cluster that was set up with 'keelson init'. It waits
until the machine has left the cluster. To replace a lost machine, do not evict it: let the new machine join under the same name.
After a theft, also run 'keelson cert rotate-ca'.`,
	Needs:     "the NAME",
	MaxArgs:   1,
	Synonyms:  []string{"evict", "leave"},
	NewRunner: func() command.Runner { return new(evictCommand) },
}

const evictPoll = 200 * time.Millisecond

type evictCommand struct {
	thisMachine
	patience    time.Duration
	dryRun, yes bool
}

func (c *evictCommand) Define(f *command.Flags) {
	c.patience = 5 * time.Minute
	f.Own("--timeout DURATION", "how long to wait; 5m if not given", &c.patience)
	f.Own("--yes", "do not ask for confirmation", &c.yes)
	f.DryRun("list the machines that would remain", &c.dryRun)
	f.Output("the name of the evicted machine, and the names of the remaining machines")
	c.define(f)
}

func (c *evictCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	if err := c.open(p); err != nil {
		return err
	}
	r, err := c.Read(ctx)
	if err != nil {
		return err
	}
	gone, _ := r.Named(args[0])
	if err := r.Evict(args[0]); err != nil {
		return err
	}
	if gone.ID() == c.KeyID() { // this command could not see the end
		return fmt.Errorf("%s is this machine. Run the command on a machine that stays: %s", gone.Name, trust.Names(r.Staying()))
	}
	stay := trust.Names(r.Staying())
	result := map[string]any{"changed": !c.dryRun, "name": gone.Name, "staying": strings.Split(stay, ", ")}
	plan := fmt.Sprintf("This evicts %s at %s permanently. These machines stay: %s.", gone.Name, gone.ForMachines(), stay)
	warning := survey.OfMachines(ctx, c.Dir).Evicting(gone.Name)
	if warning != "" {
		result["warning"] = warning
		plan += "\n" + warning
	}
	switch {
	case c.dryRun:
		return p.Result(result, plan+"\nNothing was changed.")
	case !c.yes:
		p.Note(plan)
		if err := p.Confirm(ctx); err != nil {
			return err
		}
	}
	if c.yes && warning != "" {
		p.Note(warning)
	}
	if err := c.evict(ctx, gone); err != nil {
		return err
	}
	text := fmt.Sprintf("The machine %s is evicted, and the cluster refuses its key. These machines stay: %s.\n%s", gone.Name, stay, c.spread(ctx))
	text += gone.Name + " still has the data, the CA's key, and the credentials of the backup or the database. If it was stolen, or you give " +
		"its disk away, rotate those credentials, and run: " + c.command("cert", "rotate-ca") + "\n"
	if len(r.Staying()) == 2 && !c.witness && gone.PeerURL != "" {
		text += "Two machines without a witness cannot tolerate a failure. Add a third with: " + c.command("member", "invite") + "\n"
	}
	return p.Result(result, text)
}

// evict waits until the leader has removed the member. The servers go on with that if the command ends.
func (c *evictCommand) evict(ctx context.Context, gone trust.Machine) error {
	err := c.Change(ctx, func(r *trust.Record) error {
		if !r.Trusts(gone.ID()) {
			return nil
		}
		return r.Evict(gone.Name)
	})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, c.patience)
	defer cancel()
	for c.Record().Trusts(gone.ID()) {
		if !wait.Sleep(ctx, evictPoll) {
			return fmt.Errorf("%s has not left yet, and is still trusted. It leaves as soon as a quorum of the other members is running: "+
				"keelson status --local shows what blocks it. Keep its server running, and run this command again", gone.Name)
		}
		_, _ = c.Read(ctx) // the leader may be changing
	}
	return nil
}

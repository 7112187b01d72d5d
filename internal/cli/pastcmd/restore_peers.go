package pastcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/node/process"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/status/picture"
)

// This file has the part of "restore --local" for members that manage themselves.

// peers returns this server and the others. Both are empty unless the members manage themselves.
func (in *installation) peers() (own, others selfmanage.Peers, err error) {
	all, err := in.allPeers()
	if err != nil || len(all) == 0 {
		return nil, nil, err
	}
	rank := all.Rank(in.opts.Name)
	if rank < 0 {
		return nil, nil, selfmanage.NotListed(in.opts.Name)
	}
	return all[rank : rank+1], slices.Concat(all[:rank], all[rank+1:]), nil
}

func (in *installation) allPeers() (selfmanage.Peers, error) {
	o := &in.opts
	switch {
	case o.PKIDir != "":
		dir, err := pki.Open(o.PKIDir, o.Machine)
		if err != nil {
			return nil, fmt.Errorf("the server would not start with its pki-dir: %w", err)
		}
		if dir.Evicted() {
			return nil, errors.New("this machine was evicted from its cluster, and serves no clients: run the command on another machine")
		}
		return dir.Peers(), nil
	case o.Peers != "":
		return selfmanage.ParsePeers(o.Peers)
	}
	return nil, nil
}

func namesOf(peers selfmanage.Peers) string {
	var names []string
	for _, p := range peers {
		names = append(names, p.Name)
	}
	return strings.Join(names, ", ")
}

// rejoinCommand returns what the other machines run. Their --dir may be another.
func (in *installation) rejoinCommand() string {
	if in.UnderSystemd {
		return "keelson restore --local --rejoin"
	}
	return "keelson restore --dir DIR --rejoin"
}

// site describes this server for the plans of the picture.
func (in *installation) site() selfmanage.Site {
	return selfmanage.Site{Name: in.opts.Name, Installation: selfmanage.Installation{Packaged: in.UnderSystemd, Dir: in.Dir()}}
}

// mayRestore gathers the picture of the other servers, and returns its warning or its refusal.
func (in *installation) mayRestore(ctx context.Context, others selfmanage.Peers) (warning string, _ error) {
	if len(others) == 0 {
		return "", nil
	}
	warning, refusal := process.Histories(ctx, &in.opts, others).Restoring(in.site())
	return warning, cmp.Or(refusal, ctx.Err()) // after an interruption all servers seem silent
}

// mayRejoin gathers the picture of the servers, and returns the result of Picture.Rejoining.
func (in *installation) mayRejoin(ctx context.Context, servers selfmanage.Peers) (led *peerspb.State, joined bool, _ error) {
	return process.Histories(ctx, &in.opts, servers).Rejoining(picture.Rejoin{Site: in.site(), Witness: in.opts.Witness != ""})
}

type rejoinedJSON struct {
	Changed bool     `json:"changed"`
	OldData []string `json:"old_data,omitempty"`
	Serves  bool     `json:"serves"`
}

// rejoin implements --rejoin.
func (c *restoreCommand) rejoin(ctx context.Context, in *installation) error {
	p := in.p
	if name := p.Flags.FirstGiven("from", "backup-store", "to", "timeline", "new-revision", "alone"); name != "" {
		return command.UsageError("--rejoin takes the data from the other members: remove --%s", name)
	}
	own, others, err := in.peers()
	if err = errors.Join(err, in.checkPaths()); err != nil {
		return err
	}
	if len(others) == 0 {
		return fmt.Errorf("--rejoin is for members that manage themselves, and the settings name no other peer. To restore this server, run: %s", in.command())
	}
	led, joined, err := in.mayRejoin(ctx, slices.Concat(own, others))
	if err != nil {
		return err
	}
	if joined {
		return p.Result(rejoinedJSON{Serves: in.serves()}, fmt.Sprintf("This server is already a member of the same cluster as %s. Nothing was changed.\n"+
			"To replace its data anyway, stop it first.", led.Name))
	}
	p.Note(fmt.Sprintf("%s is a member of cluster %x, at revision %d. This server will take its data from that cluster.", led.Name, led.Cluster, led.Revision))
	p.Note(in.steps("")...)
	if in.opts.StandbyOf != "" {
		p.Note("The settings have standby-of. If it was removed from " + led.Name + " for a restore, remove it here first, or this server will exit.")
	}
	if c.dryRun {
		return p.Result(rejoinedJSON{}, "Nothing was changed.")
	}
	if err := c.confirm(ctx, p); err != nil {
		return err
	}
	if _, err := in.rescue(ctx); err != nil {
		return err
	}
	if err := in.stop(ctx); err != nil {
		return err
	}
	old := restore.Aside{Label: in.label}
	if _, _, err = in.mayRejoin(ctx, others); err == nil { // the question may have taken long
		err = in.makeDirs()
	}
	if err == nil {
		err = targetOf(&in.opts).Vacate(&old)
	}
	if err != nil {
		return in.giveUp(ctx, err)
	}
	state, serves, err := in.start(ctx, false)
	return errors.Join(p.Result(rejoinedJSON{true, old.Dirs, serves}, describeAside(old)+"This server starts empty, and joins the cluster.\n"+state), err)
}

package setupcmd

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/cli/resolve"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/server/config"
)

// This file has the advice for a machine whose files are in the way. The advice never moves the files of a server that runs,
// because they may be the only copy of the data. A member of a larger cluster must be evicted first.

const onTheNewMachine = "To add a machine to a cluster, run keelson join on the new machine"

// serverRuns reports whether a server runs on this machine's files.
func (s *setup) serverRuns(ctx context.Context) bool {
	if s.place.UnderSystemd {
		if state, err := s.place.State(ctx); err == nil && state.Active == "active" {
			return true
		}
	}
	if s.keys != nil && s.keys.ServerRuns(ctx) {
		return true
	}
	m, err := resolve.For(s.p.Flags).Search()
	return err == nil && m.With(&config.Options{DataDir: s.place.DataDir}) != nil
}

// fromScratch returns the sentences that end a refusal. They say how to set this machine up again, if that harms no cluster.
func (s *setup) fromScratch(ctx context.Context) string {
	var others []string
	if s.keys != nil && !s.keys.Evicted() {
		others = s.keys.Others()
	}
	runs := s.serverRuns(ctx)
	if len(others) == 0 && runs {
		return "This machine's server is running, and may have the only copy of its data, so its files must stay. " +
			"To set it up from scratch all the same, see docs/set-up/systemd.md#set-a-machine-up-from-scratch"
	}
	if len(others) == 0 {
		return "To set this machine up from scratch" + s.setAside()
	}
	text := fmt.Sprintf("This machine is in a cluster with %s, so its files must stay. To take it out of that cluster, run this on %s:\n  %s\n",
		strings.Join(others, ", "), others[0], condition.Command("keelson", "member", "evict", s.keys.Self().Name))
	if runs {
		return text + "Then run this command again"
	}
	return text + "After that, or if that cluster is gone for good" + s.setAside()
}

// setAside ends a sentence with the commands that move all files of the server away.
func (s *setup) setAside() string {
	aside := filepath.Join(s.place.StateDir, s.p.Machine.Now().UTC().Format("old-20060102-150405"))
	paths := []string{s.place.ConfigFile, s.draftFile(), s.place.DataDir, s.place.PKIDir}
	for _, name := range slices.Sorted(maps.Values(secretNames)) {
		path := filepath.Join(s.place.SettingsDir, name)
		if strings.Contains(s.earlier.text, path) {
			paths = append(paths, path)
		}
	}
	paths = slices.DeleteFunc(paths, func(path string) bool {
		_, err := os.Lstat(path)
		return err != nil
	})
	first := ", stop its server if that runs, and set its files aside:\n"
	if s.place.UnderSystemd {
		first = ", set its files aside:\n  systemctl stop keelson\n"
	}
	return first + "  " + condition.Command("mkdir", "-p", aside) + "\n  " + condition.Command(slices.Concat([]string{"mv"}, paths, []string{aside})...) +
		"\nThen run this command again"
}

func (s *setup) refuseEvicted() error {
	return errors.New("this machine was evicted from its cluster, and its keys are no longer valid. To set it up from scratch" + s.setAside())
}

// refuseEnrolled is for a machine that has keys from another run than this one.
func (c *joinCommand) refuseEnrolled(ctx context.Context, token trust.Token) error {
	standing := c.keys.StandingIn(ctx, token)
	if standing == pki.Evicted { // it was down then, and has not heard of that
		return c.refuseEvicted()
	}
	runs := c.serverRuns(ctx)
	if standing == pki.Member && (runs || c.earlier.finished) {
		text := fmt.Sprintf("this machine is %s, a member of that cluster already. Run this on the new machine.\n"+
			"Nothing was changed: a member's files are never overwritten", c.keys.Self().Name)
		if !runs {
			text += ". This member's server is stopped. To start it, run:\n  " + c.place.StartCommand()
		}
		return errors.New(text)
	}
	if standing == pki.Member && c.earlier.exists { // an unfinished join, whose server has never run
		return errors.New("an earlier run with another token or other flags is unfinished. Repeat that command to finish it. To join from scratch" + c.setAside())
	}
	return errors.New("this machine belongs to a cluster already, and its files are never overwritten. If you meant another machine, run this on the new machine.\n" +
		c.fromScratch(ctx))
}

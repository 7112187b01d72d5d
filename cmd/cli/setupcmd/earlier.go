package setupcmd

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
)

// The code below finds out what the machine has already.

// earlierRun is what an earlier init or join has left.
type earlierRun struct {
	// text is that of keelson.yaml, or of its draft. It is "" on a new machine.
	text string
	// exists is set if there is such a file, and finished if it is keelson.yaml.
	exists, finished bool
	// enrolled is set if the directory of the certificates is complete.
	enrolled bool
	// lost is set in place of finished if keelson.yaml has outlasted that directory, and this run replaces it: see lostdisk.go.
	lost bool
}

func (s *setup) draftFile() string { return s.place.ConfigFile + ".unfinished" }

// usesConfigFile reports whether the service starts with keelson.yaml.
func (s *setup) usesConfigFile() bool {
	return !s.place.UnderSystemd || s.launch.Getenv("ETCD_CONFIG_FILE") == s.place.ConfigFile
}

func (s *setup) findEarlierRun(ctx context.Context) error {
	for _, path := range []string{s.place.ConfigFile, s.draftFile()} {
		data, err := os.ReadFile(path)
		if err == nil {
			s.earlier = earlierRun{text: string(data), exists: true, finished: path == s.place.ConfigFile}
			break
		}
		if !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	if launch, err := s.place.Launch(); err != nil {
		return err
	} else if launch.Edited && !s.usesConfigFile() {
		advice := "To set the server up from scratch, move them away. keelson init --from then takes over its data"
		if s.serverRuns(ctx) {
			advice = "Its server is running, and may have clients and other members. " + onTheNewMachine
		}
		return fmt.Errorf("keelson.service has settings of its own, in %s or in a drop-in (see: systemctl cat keelson), and they are never overwritten. %s",
			s.place.EnvFile, advice)
	}
	var err error
	switch s.keys, err = pki.Open(s.place.PKIDir, s.p.Machine); {
	case errors.Is(err, pki.ErrNotSetUp) && s.earlier.finished && s.onlyRestores:
		s.earlier.finished, s.earlier.lost = false, true
	case errors.Is(err, pki.ErrNotSetUp) && s.earlier.finished:
		return s.refuseWithoutKeys(ctx)
	case errors.Is(err, pki.ErrNotSetUp):
	case err != nil:
		return fmt.Errorf("%w\n%s", err, s.fromScratch(ctx))
	case s.keys.Evicted():
		return s.refuseEvicted()
	default:
		s.earlier.enrolled = true
	}
	return nil
}

func (s *setup) refuseWithoutKeys(ctx context.Context) error {
	return fmt.Errorf("%s exists, and is never overwritten, but %s has no certificates for it. %s", s.place.ConfigFile, s.place.PKIDir, s.fromScratch(ctx))
}

// refuseOther is the error for a run that would write another text than the earlier one.
func (s *setup) refuseOther(ctx context.Context, text string) error {
	var b strings.Builder
	if s.earlier.finished {
		fmt.Fprintf(&b, "this machine is set up already, and %s is never overwritten. Edit that file to change a setting. ", s.place.ConfigFile)
	} else {
		fmt.Fprintf(&b, "an earlier run with other flags is unfinished, and has left %s. Repeat that command to finish it. ", s.draftFile())
	}
	b.WriteString("These lines differ:\n")
	had, wanted := strings.Split(s.earlier.text, "\n"), strings.Split(text, "\n")
	for _, line := range wanted {
		if !slices.Contains(had, line) {
			b.WriteString("  this command would write  " + line + "\n")
		}
	}
	for i, line := range had {
		if !slices.Contains(wanted, line) { // an edited line may have a secret
			key, _, _ := strings.Cut(line, ":")
			fmt.Fprintf(&b, "  the file has in line %d    %s\n", i+1, human.Escape(key))
		}
	}
	return errors.New(b.String() + s.fromScratch(ctx))
}

// checkSecrets refuses to replace a file of credentials.
func (s *setup) checkSecrets() error {
	for _, name := range slices.Sorted(maps.Keys(s.secrets)) {
		path := filepath.Join(s.place.SettingsDir, name)
		switch had, err := os.ReadFile(path); {
		case errors.Is(err, fs.ErrNotExist):
		case err != nil:
			return err
		case bytes.Equal(had, s.secrets[name]):
		case s.earlier.finished:
			return fmt.Errorf("the server uses %s, which has different contents, and is never overwritten. To change those credentials, edit that file", path)
		default:
			return fmt.Errorf("%s already exists with different contents, and is never overwritten: move it away, or give the same credentials", path)
		}
	}
	return nil
}

// checkMachine makes the checks that need no shared settings. It is not for a finished run, whose server may be running.
func (s *setup) checkMachine(ctx context.Context) error {
	// An earlier run may have left a service that fails again and again, because keelson.yaml is missing.
	if active, err := s.place.Active(ctx); err != nil {
		return err
	} else if active && !(s.earlier.exists && s.usesConfigFile()) {
		return errors.New("keelson.service is running, so the machine may have data and clients. " + onTheNewMachine +
			". If nothing uses this server, stop it first: systemctl stop keelson")
	}
	if err := checkText(append([]string{s.place.SettingsDir}, s.p.Flags.Line...)...); err != nil {
		return err
	}
	if err := s.checkAddress(ctx); err != nil {
		return err
	}
	if err := s.checkPorts(ctx); err != nil {
		return err
	}
	for _, dir := range []string{s.place.SettingsDir, s.place.StateDir} {
		if err := mayCreateIn(disk.NearestExisting(dir), nil); err != nil {
			return fmt.Errorf("%s cannot be written: %w", dir, err)
		}
	}
	return s.checkReach(s.place.SettingsDir)
}

// checkNoData refuses a data directory that is not empty. The advice follows the move of that directory.
func (s *setup) checkNoData(ctx context.Context, advice func(moved string) string) error {
	err := restore.Vacant(&config.Options{DataDir: s.place.DataDir})
	if err == nil {
		return nil
	}
	if s.serverRuns(ctx) {
		return fmt.Errorf("a server is running on %s, whose data is never overwritten. %s", s.place.DataDir, onTheNewMachine)
	}
	moved := s.place.DataDir + s.p.Machine.Now().UTC().Format(".old-20060102-150405")
	return fmt.Errorf("this machine may have data, which is never overwritten (%w). Move it away:\n  %s\n%s",
		err, condition.Command("mv", s.place.DataDir, moved), advice(moved))
}

// The code below has the advice for a machine whose files are in the way. The advice never moves the files of a server that runs,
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

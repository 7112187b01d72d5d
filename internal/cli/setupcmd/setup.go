package setupcmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/cli/installed"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/migrate"
	"github.com/keelson-io/keelson/server/config"
)

// Tools are the parts of other commands that init and join use.
type Tools struct {
	// Migrate runs a migration, and prints its findings.
	Migrate func(context.Context, display.Printer, migrate.Options) error
	Status  *command.Command
}

// machineFlags are the flags of both commands.
type machineFlags struct {
	dir, address, name string
	dryRun             bool
}

func (m *machineFlags) define(f *command.Flags, usualAddress string) {
	f.Own("--address HOST[:PORT]", "the address for clients and other members; "+usualAddress+" if not given. "+
		"Clients use PORT (2379 by default), and members use PORT+1", &m.address)
	f.Own("--name NAME", "this machine's name in the cluster; its short host name if not given", &m.name)
	installed.DefineDir(f, &m.dir)
	f.DryRun("check everything, show the settings", &m.dryRun)
	f.Output("one object, with the status")
}

// setup is one run of init or join.
type setup struct {
	machineFlags
	p     *command.Program
	tools Tools

	place   *installed.Layout
	launch  installed.Launch // before this run has changed it
	service account
	sandbox installed.Sandbox
	self    pki.Self
	at      address

	file settingsFile
	// keepFor is the value of backup-keep-for in file. The checks may still raise it.
	keepFor string
	// secrets has the contents of the files that go into the directory of the settings, by their names.
	secrets map[string][]byte
	// staged has the paths at which the checks read the secrets, by the same names. open has the files behind such paths.
	staged map[string]string
	open   []*os.File
	// opts are the server's options, but have the paths of staged.
	opts config.Options

	earlier earlierRun
	// keys is the directory of the certificates that an earlier run has written, or nil.
	keys *pki.Dir
}

// begin finds the place, the service's user and the name. The caller must call close.
func begin(ctx context.Context, p *command.Program, tools Tools, flags machineFlags) (s *setup, err error) {
	s = &setup{machineFlags: flags, p: p, tools: tools, secrets: map[string][]byte{}, staged: map[string]string{}}
	if s.self.Name, err = chooseName(p.Flags, flags.name); err != nil {
		return nil, err
	}
	if p.Flags.Given("address") {
		if s.at, err = parseAddress(flags.address); err != nil {
			return nil, command.UsageError("--address: %v", err)
		}
	}
	if s.place, err = installed.At(p, flags.dir); err != nil {
		return nil, err
	}
	if s.service.uid, s.service.gid, err = s.place.Owner(); err != nil {
		return nil, err
	}
	if me := os.Geteuid(); me != 0 && me != s.service.uid {
		return nil, fmt.Errorf("the server will run as %v, so only root can set it up: use sudo, or give --dir with a directory of your own", s.service)
	}
	s.sandbox = s.place.Sandbox(ctx)
	warnOfVariables(p)
	if err := installed.CheckLinks(s.place.DataDir, s.place.PKIDir); err != nil {
		return nil, err
	}
	if s.launch, err = s.place.Launch(); err != nil {
		return nil, err
	}
	return s, s.findEarlierRun(ctx)
}

// warnOfVariables names the server's settings in the environment that do not reach the file.
func warnOfVariables(p *command.Program) {
	for _, name := range config.FlagNames() {
		for _, variable := range config.Variables(name) {
			if p.Getenv(variable) != "" && !p.Flags.InEnviron(name) && (name != "backup-recipient" || p.Flags.Value(name) == nil) {
				p.Warn(variable, "this command does not read the variable: give the setting as a flag, or add it to keelson.yaml afterwards")
			}
		}
	}
}

func (s *setup) close() {
	for _, f := range s.open {
		_ = f.Close() // that deletes it
	}
}

func chooseName(f *command.Flags, given string) (string, error) {
	if f.Given("name") {
		if err := trust.CheckName(given); err != nil {
			return "", command.UsageError("--name: %v", err)
		}
		return given, nil
	}
	host, err := os.Hostname()
	name, _, _ := strings.Cut(host, ".")
	if err = errors.Join(err, trust.CheckName(name)); err != nil {
		return "", fmt.Errorf("the host name is not a valid member name, so give --name: %w", err)
	}
	return name, nil
}

// describeMachine begins the file with the settings that are this machine's own.
func (s *setup) describeMachine() {
	s.self.ClientURL = s.at.clientURL()
	s.file.comment("The settings of this Keelson server. Each flag of \"keelson serve --help\" can be a key here.")
	s.file.comment("Restart the server after a change.")
	s.file.set("name", s.self.Name)
	s.file.set("data-dir", s.place.DataDir)
	s.file.section("The keys and certificates. The server renews them, and requires a certificate from each client and member.")
	s.file.set("pki-dir", s.place.PKIDir)
	s.file.section("Where the server listens, and where others reach it.")
	s.file.set("listen-client-urls", s.at.listening().clientURL())
	s.file.set("advertise-client-urls", s.self.ClientURL)
}

// describeMember adds the peer port.
func (s *setup) describeMember() {
	s.self.PeerURL = s.at.peerURL()
	s.file.set("listen-peer-urls", s.at.listening().peerURL())
	s.file.set("initial-advertise-peer-urls", s.self.PeerURL)
}

// run runs another command. That command sees none of the variables of the server or of etcdctl, so its arguments say everything.
func (s *setup) run(ctx context.Context, c *command.Command, stdout io.Writer, args ...string) error {
	p := *s.p
	p.Stdout = stdout
	p.Environ = slices.DeleteFunc(slices.Clone(p.Environ), func(entry string) bool {
		return strings.HasPrefix(entry, "KEELSON_") || strings.HasPrefix(entry, "ETCD_") || strings.HasPrefix(entry, "ETCDCTL_")
	})
	return c.Run(ctx, &p, args)
}

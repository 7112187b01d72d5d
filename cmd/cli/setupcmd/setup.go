// Package setupcmd has "keelson init" and "keelson join". Both plan a server, check everything, write its files, start it, and show its
// status. It restores and migrates through the same functions as those commands, and shows the status by running that command.
//
//   - The checks come before the first change. They run with the user, the variables and the files that the service will have. Only join
//     writes something earlier: it needs the machine's keys to get the cluster's settings.
//   - The settings are first written as a draft, keelson.yaml.unfinished, so the service cannot start on a part of the work.
//   - The text of the settings identifies a run. Its comments name what no setting does, such as the source of the data. A run that
//     would write the same text continues the earlier one. Any other is refused. Each step can be repeated.
//   - No data, settings or credentials are overwritten.
//   - A secret is only in a file of its own, which only the service can read. It is never in keelson.yaml, in the output, or in
//     a temporary directory.
//
// A lock on the directory of the settings keeps two runs apart. The checks change the effective user of the whole process for a moment,
// so no other command may run in it meanwhile.
package setupcmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/installed"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/migrate"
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
	// onlyRestores is set for keelson init with --from or --ca, and without a flag for a setting.
	onlyRestores bool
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
	// keepsSettings is set if the run takes keelson.yaml as it is.
	keepsSettings bool
	machineFlags
	p     *command.Program
	tools Tools

	place   *installed.Layout
	launch  installed.Launch // before this run has changed it
	service account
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

// The code below knows what the service may do.

// account is the user and the group of the server.
type account struct{ uid, gid int }

func (a account) String() string {
	id := strconv.Itoa(a.uid)
	if u, err := user.LookupId(id); err == nil {
		return fmt.Sprintf("the user %s (ID %s)", u.Username, id)
	}
	return "the user with ID " + id
}

// isOther reports whether the caller is root, and the server is not.
func (a account) isOther() bool { return a.uid != os.Geteuid() }

// act calls fn with the permissions of the account. So access lists and file servers decide as they will for the service.
func (a account) act(fn func() error) (err error) {
	if !a.isOther() {
		return fn()
	}
	uid, gid := os.Geteuid(), os.Getegid()
	groups, err := syscall.Getgroups()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, syscall.Seteuid(uid), syscall.Setegid(gid), syscall.Setgroups(groups)) }()
	if err := errors.Join(syscall.Setgroups(a.groups()), syscall.Setegid(a.gid), syscall.Seteuid(a.uid)); err != nil {
		return fmt.Errorf("act as %v: %w", a, err)
	}
	return fn()
}

func (a account) groups() []int {
	groups := []int{a.gid}
	if u, err := user.LookupId(strconv.Itoa(a.uid)); err == nil {
		ids, _ := u.GroupIds() // the user's own group remains
		for _, id := range ids {
			if n, err := strconv.Atoi(id); err == nil {
				groups = append(groups, n)
			}
		}
	}
	return groups
}

// give makes the account the owner of a path.
func (a account) give(path string) error {
	if !a.isOther() {
		return nil
	}
	return os.Lchown(path, a.uid, a.gid)
}

// serviceCanRead reports whether the service can read a file for as long as it runs.
func (s *setup) serviceCanRead(path string) bool {
	info, err := os.Stat(path)
	if err != nil || !info.Mode().IsRegular() || disk.PathWithin(path, "/dev") || disk.PathWithin(path, "/proc") {
		return false
	}
	if s.systemDirOf(path, "/tmp", "/var/tmp", "/home", "/root", "/run/user") != "" { // the package's unit hides these, and a copy does no harm
		return false
	}
	return s.service.act(func() error {
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		return f.Close()
	}) == nil
}

// systemDirOf returns the one of these directories in which a path lies, or "". It always returns "" with --dir.
func (s *setup) systemDirOf(path string, dirs ...string) string {
	for _, dir := range dirs {
		inRoot := filepath.Join(s.p.Root, dir)
		if s.place.UnderSystemd && (disk.PathWithin(path, inRoot) || disk.PathWithin(disk.ResolvePath(path), inRoot)) {
			return dir
		}
	}
	return ""
}

// The code below makes the changes. It writes a draft of the settings, points keelson.env at the missing keelson.yaml, and gives the draft
// that name last. After a crash between those steps the service fails to start, and so never serves from half a setup.

// lock creates the server's directories, and keeps other runs out until unlock is called.
func (s *setup) lock(ctx context.Context) (unlock func(), _ error) {
	if s.place.UnderSystemd {
		if err := installed.MakeParents(s.place.SettingsDir); err != nil {
			return nil, err
		}
	}
	if err := s.place.MakeDir(s.place.StateDir); err != nil {
		return nil, err
	}
	dir, err := os.Open(s.place.SettingsDir)
	if err != nil {
		return nil, err
	}
	unlock = func() { _ = disk.Locked{File: dir}.Close() } // it was only read
	checked := s.earlier
	if errors.Is(syscall.Flock(int(dir.Fd()), syscall.LOCK_EX|syscall.LOCK_NB), syscall.EWOULDBLOCK) { // some file systems have no locks
		err = errors.New("another keelson init or keelson join is running here: wait for it to finish")
	} else if err = s.findEarlierRun(ctx); err == nil && s.earlier != checked {
		err = errors.New("another keelson init or keelson join has run during the checks: run this command again")
	}
	if err == nil && s.place.UnderSystemd {
		err = s.service.give(s.place.StateDir) // as systemd would at the start
	}
	if err == nil {
		err = s.place.MakeDir(s.place.PKIDir)
	}
	if err != nil {
		unlock()
		return nil, err
	}
	return unlock, nil
}

// writeDraft writes the draft, keelson.env and the secrets.
func (s *setup) writeDraft() error {
	if err := writePublic(s.draftFile(), s.file.text(s.place.SettingsDir)); err != nil {
		return err
	}
	if err := s.pointService(); err != nil {
		return err
	}
	for name, content := range s.secrets { // checkSecrets has compared those that exist
		if err := writeFile(filepath.Join(s.place.SettingsDir, name), content, s.service); err != nil {
			return err
		}
	}
	return nil
}

// pointService replaces the package's keelson.env.
func (s *setup) pointService() (err error) {
	if s.usesConfigFile() {
		return nil
	}
	path := s.place.ConfigFile
	if !plainText.MatchString(path) {
		path = strconv.Quote(path)
	}
	text := "# The settings are in keelson.yaml. Keep this file: without it the service does not find them, and refuses to start.\n" +
		"ETCD_CONFIG_FILE=" + path + "\n" +
		"# keelson.yaml has these two, which the unit sets.\n" +
		"ETCD_NAME=\nETCD_DATA_DIR=\n"
	readable := func(f *os.File) error { return errors.Join(f.Chown(-1, s.service.gid), f.Chmod(0o640)) } // the service's user may run commands too
	if err := replace(s.place.EnvFile, []byte(text), readable); err != nil {
		return err
	}
	if s.launch, err = s.place.Launch(); err == nil && !s.usesConfigFile() {
		return fmt.Errorf("keelson.service does not read %s, so it would ignore its settings: remove the unit's changes, which systemctl cat keelson shows", s.place.EnvFile)
	}
	return err
}

// commit lets the server start.
func (s *setup) commit() error { return datadir.Rename(s.draftFile(), s.place.ConfigFile) }

// writeFile replaces a file durably. Only its owner can read it.
func writeFile(path string, content []byte, owner account) error {
	return replace(path, content, func(f *os.File) error { return f.Chown(owner.uid, -1) })
}

// writePublic is like writeFile for a file of the caller that all may read.
func writePublic(path, text string) error {
	return replace(path, []byte(text), func(f *os.File) error { return f.Chmod(0o644) })
}

func replace(path string, content []byte, setAccess func(*os.File) error) error {
	temp := path + ".new"
	if err := os.Remove(temp); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	f, err := os.OpenFile(temp, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = f.Write(content)
	if err = errors.Join(err, setAccess(f), disk.SyncFile(f), f.Close()); err == nil {
		err = disk.RenameFile(temp, path)
	}
	if err != nil {
		return errors.Join(err, os.Remove(temp))
	}
	return disk.SyncDirectory(filepath.Dir(path))
}

package server

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/backup/backups"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/status/selfcheck"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/diagnose"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/token"
)

// settingsProof repeats the steps of a start that read files outside the data directory. It changes nothing.
type settingsProof struct {
	running config.Options
	env     Environment
	// pipes has the files that could be read only once at the start. They may be gone by now.
	pipes   []string
	program program
	// others returns the names of the other members. Optional.
	others func() []string
	// conditions are those of the server. Optional.
	conditions *condition.List
}

// newSettingsProof should be called before the start reads its files.
func newSettingsProof(o config.Options, env Environment) *settingsProof {
	env.Logger = slog.New(slog.DiscardHandler) // the start has logged its warnings
	p := &settingsProof{running: o, env: env}
	if env.OwnsProcess {
		p.program = runningProgram()
	}
	for _, step := range p.steps(&o) {
		p.pipes = append(p.pipes, slices.DeleteFunc(step.files, func(path string) bool { return !isPipe(path) })...)
	}
	if _, err := os.Stat(o.ConfigFile); o.ConfigFile != "" && (err != nil || isPipe(o.ConfigFile)) { // it has been read already
		p.pipes = append(p.pipes, o.ConfigFile)
	}
	return p
}

// SettingsProof returns the host's evidence for condition.Restart. It holds for all stores, which do not gather it themselves.
func (h *Hosting) SettingsProof() condition.Proof { return newSettingsProof(h.opts, h.env).prove }

// isPipe reports whether a path names a pipe, a device or an inherited descriptor. The next start gets a new one.
func isPipe(path string) bool {
	if path == "/dev/stdin" || strings.HasPrefix(path, "/dev/fd/") || strings.HasPrefix(path, "/proc/") && strings.Contains(path, "/fd/") {
		return true
	}
	info, err := os.Stat(path)
	return err == nil && !info.Mode().IsRegular() && !info.IsDir()
}

func (p *settingsProof) readOnce(path string) bool {
	return slices.Contains(p.pipes, path) || isPipe(path)
}

func (p *settingsProof) prove(ctx context.Context, effort condition.Effort) condition.Evidence {
	e := p.proveFiles(ctx, effort)
	if e.State == condition.Broken || p.env.NextStart == nil { // the service's test would find the same fault, and know less about it
		return e
	}
	return condition.Weigh(e, p.env.NextStart(ctx, effort))
}

func (p *settingsProof) proveFiles(ctx context.Context, effort condition.Effort) condition.Evidence {
	const fails = "the next start would fail: "
	piped := condition.Evidence{State: condition.NotShown, Text: "a setting comes from a pipe, which cannot be read again"}
	result, next := condition.KeptUnless(), p.running
	var err error
	if p.readOnce(next.ConfigFile) {
		result = piped
	} else if next, err = p.running.Reload(); err != nil {
		if !errors.As(err, new(*config.FileError)) && !errors.As(err, new(*fs.PathError)) {
			err = &config.FileError{Path: p.running.ConfigFile, Err: err}
		}
		return selfcheck.RestartUnsafe(fails+err.Error(), p.repair(err, nil))
	}
	if key := p.leadsAway(&next); key != "" {
		place := next.ConfigFile
		if line := next.LineOf(key); line > 0 {
			place = fmt.Sprintf("line %d of %s", line, place)
		}
		return selfcheck.RestartUnsafe(fmt.Sprintf("with the %s that is now in %s, the server would not come back as the same server after a restart", key, place),
			remedy.If("the change is a mistake", selfcheck.CorrectSettings(&next)).OrIf("it is planned, and all else is ready for it", remedy.Restart()))
	}
	for _, step := range p.steps(&next) {
		if slices.ContainsFunc(step.files, p.readOnce) {
			result = piped
		} else if err := step.run(); err != nil {
			return selfcheck.RestartUnsafe(fails+err.Error(), p.repair(err, step.files))
		}
	}
	if flag := p.untestable(&next); flag != "" {
		return condition.Evidence{State: condition.NotKnown, Text: next.ConfigFile + " now has a different " + flag + ", which only a restart can test"}
	}
	if effort == condition.Light || !next.UsesDatabase() || p.readOnce(next.DatastorePasswordFile) {
		return result
	}
	switch err := p.env.probe(ctx, &next); {
	case err == nil:
		return result
	case ctx.Err() != nil:
		return condition.Evidence{State: condition.NotKnown, Text: "the database has not responded to a new connection in time"}
	default:
		cause, plan := diagnose.Database(err, selfcheck.ClientOf(&next))
		return selfcheck.RestartUnsafe("a new connection to the database fails: "+cmp.Or(cause, strings.Join(strings.Fields(err.Error()), " ")), p.reconnect(plan))
	}
}

// repair returns the plan for a step of the start that has failed, given the files that it reads.
func (p *settingsProof) repair(err error, files []string) remedy.Plan {
	settings := selfcheck.CorrectSettings(&p.running)
	if absent, ok := errors.AsType[*absentAddress](err); ok {
		return remedy.If("no other machine uses "+absent.ip, remedy.Assign(absent.ip)).OrIf("the address is wrong", settings, remedy.Restart())
	}
	if taken, ok := errors.AsType[*takenAddress](err); ok {
		stop := remedy.StopOther("the program that listens on " + taken.address).Noting("the output of ss -ltnp names it")
		if !taken.changed {
			return remedy.Do(stop)
		}
		return remedy.If("the new port is a mistake", settings).OrIf("the server is to use that port", stop)
	}
	if errors.Is(err, errNotExecutable) {
		const note = "the usual mode is 755, with root as the owner. A mount with noexec has the same effect as a wrong mode"
		return remedy.Do(remedy.PermitFile(remedy.ToExecute, p.program.path).Noting(note))
	}
	if errors.As(err, new(*config.FileError)) && !errors.Is(err, fs.ErrPermission) {
		return remedy.Do(settings)
	}
	steps := health.RepairFiles(err, append(slices.Clone(files), p.program.path)...)
	switch {
	case len(steps) == 0:
		return remedy.Do(settings)
	case errors.Is(err, fs.ErrNotExist) && p.running.ConfigFile != "" && steps[0].Target != p.running.ConfigFile && steps[0].Target != p.program.path:
		return remedy.If("that path is right", steps...).OrIf("it is a typo", settings)
	}
	return remedy.Do(steps...)
}

// reconnect returns the plan for a database that serves the open connections, but takes no new one.
func (p *settingsProof) reconnect(plan remedy.Plan) remedy.Plan {
	const note = "until then the server works only as long as its connections stay open, so a restart would fail"
	if p.conditions.Holds(condition.NoLeader) { // no connection is left
		return remedy.Do(remedy.Follow(condition.NoLeader))
	}
	return plan.Noting(note)
}

// reachFlags matches the flags that decide who can reach a server, and whom it trusts.
var reachFlags = regexp.MustCompile(`(client|peer)-urls$|^peers$|^witness$|cert-|crl-file$|^(peer-)?trusted-ca|tls|cipher`)

// untestable returns a changed flag that would let the server start, but might keep it from serving.
func (p *settingsProof) untestable(next *config.Options) string {
	now := &p.running
	if now.ConfigFile == "" {
		return ""
	}
	if quota := next.QuotaBackendBytes; quota > 0 && (quota < now.QuotaBackendBytes || now.QuotaBackendBytes <= 0) {
		return "quota-backend-bytes"
	}
	switch {
	case next.MaxRequestBytes < now.MaxRequestBytes:
		return "max-request-bytes"
	case next.MaxTxnOps < now.MaxTxnOps:
		return "max-txn-ops"
	case next.BackupStore != "" && next.BackupStore != now.BackupStore:
		return "backup-store"
	}
	was := now.Settings()
	for i, s := range next.Settings() {
		if reachFlags.MatchString(s.Flag) && fmt.Sprint(s.Value) != fmt.Sprint(was[i].Value) {
			return s.Flag
		}
	}
	return ""
}

// leadsAway returns the key of a setting that would give the next start other data, or another place in the cluster.
func (p *settingsProof) leadsAway(next *config.Options) string {
	now := &p.running
	var others []string
	if p.others != nil && now.HasFiles() {
		others = p.others()
	}
	switch {
	case now.ConfigFile == "":
	case databaseOf(now) != databaseOf(next):
		return "datastore"
	case now.UsesDatabase() && now.DatastoreName != next.DatastoreName:
		return "datastore-name"
	case !now.HasFiles():
	case !sameDir(now.DataDir, next.DataDir):
		return "data-dir"
	case !sameDir(raftDirOf(now), raftDirOf(next)):
		return "wal-dir"
	case now.Name != next.Name && slices.Contains(others, next.Name):
		return "name"
	case next.ForceNewCluster && len(others) > 0:
		return "force-new-cluster"
	case next.Relaxed() && len(others) > 0:
		return "sync"
	}
	return ""
}

func raftDirOf(o *config.Options) string {
	dir, _ := datadir.Dirs{DataDir: o.DataDir, WALDir: o.WALDir}.FindRaftDir() // the check of the data directory reports the error
	return dir
}

func sameDir(a, b string) bool {
	info, err := os.Stat(a)
	return restore.Absolute(a) == restore.Absolute(b) || err == nil && datadir.LeadsTo(b, info) == nil
}

// databaseOf returns where --datastore leads, without the credentials and the parameters.
func databaseOf(o *config.Options) string {
	if o.UsesDatabase() {
		if address, err := datastore.Address(o.Datastore); err == nil {
			return address
		}
	}
	return o.Datastore
}

// startStep is a step of the start, with the files that it reads.
type startStep struct {
	files []string
	run   func() error
}

func errorOf[T any](_ T, err error) error { return err }

func (p *settingsProof) steps(o *config.Options) []startStep {
	s3 := o.BackupS3
	all := []startStep{
		{nil, func() error {
			return cmp.Or(refuseOthers(*o), refuseUnprotected(o), p.checkLogFiles(o), checkAddresses(listenURLs(&p.running), listenURLs(o)), p.program.check())
		}},
		{keyFiles(o.AuthToken), func() error { return errorOf(tokensOf(o, token.Options{Logger: p.env.Logger})) }},
		{[]string{o.InitialRootPasswordFile}, func() error { return errorOf(readRootPassword(o.InitialRootPasswordFile)) }},
		{[]string{o.BackupIdentityFile}, func() error { return checkIdentities(o.BackupIdentityFile, o.BackupRecipients) }},
		{[]string{s3.CredentialsFile, s3.CAFile}, func() error { return p.openPlaces(o) }},
	}
	if o.UsesDatabase() {
		all = append(all, startStep{[]string{o.DatastorePasswordFile}, p.env.schema(o).Check})
	}
	return slices.Concat(all, newTLSFiles(p.running.ClientTLS, o.ClientTLS), newTLSFiles(p.running.PeerTLS, o.PeerTLS))
}

// keyFiles returns the files in the value of --auth-token.
func keyFiles(authToken string) (files []string) {
	for option := range strings.SplitSeq(authToken, ",") {
		if name, path, _ := strings.Cut(option, "="); name == "pub-key" || name == "priv-key" {
			files = append(files, path)
		}
	}
	return files
}

func checkIdentities(file string, recipients []string) error {
	keys, err := agekeys.Identities(file)
	if err != nil || file == "" {
		return err
	}
	return agekeys.CheckPair(keys, recipients)
}

// openPlaces reads the credentials of the buckets. It sends no request.
func (p *settingsProof) openPlaces(o *config.Options) error {
	err := cmp.Or(errorOf(backups.New(o, nil)), errorOf(witnessOf(o)))
	if err == nil && o.RestoreIfEmpty {
		_, err = o.BackupDestination().Open()
	}
	return err
}

func (p *settingsProof) checkLogFiles(o *config.Options) error {
	if !p.env.OwnsProcess || slices.Contains(o.LogOutputs, config.LogOutputJournal) {
		return nil
	}
	for _, name := range o.LogOutputs {
		path := strings.TrimPrefix(name, "file://")
		if name == config.LogOutputDefault || name == config.LogOutputStderr || name == config.LogOutputStdout || isPipe(path) {
			continue
		}
		if err := datadir.MayAppend(path); err != nil {
			return fmt.Errorf("--log-outputs: %w", err)
		}
	}
	return nil
}

// newTLSFiles reads the files that only the changed configuration names. Those in use have a proof of their own.
func newTLSFiles(now, next config.TLS) (steps []startStep) {
	if !next.Empty() && (now.CertFile != next.CertFile || now.KeyFile != next.KeyFile) {
		steps = append(steps, startStep{[]string{next.CertFile, next.KeyFile}, func() error { return errorOf(pemfile.LoadKeyPair(next.CertFile, next.KeyFile)) }})
	}
	known := []string{"", now.TrustedCAFile, now.CRLFile, now.ClientCertFile, now.ClientKeyFile}
	for _, path := range []string{next.TrustedCAFile, next.CRLFile, next.ClientCertFile, next.ClientKeyFile} {
		if !slices.Contains(known, path) {
			steps = append(steps, startStep{[]string{path}, func() error { return errorOf(pemfile.Read(path)) }})
		}
	}
	return steps
}

// NextStart is the next start of a service, with the settings that its unit has now. The caller may be a command, which has other
// variables, another working directory, and none of the credentials that systemd passes on.
type NextStart struct {
	Options config.Options
	// File has those settings.
	File string
	// Runs is set while the server runs, and so holds its ports and its data.
	Runs bool
}

// Obstacles returns the reasons for which that start would fail. It runs the steps of a start that read files, and changes nothing.
func (n NextStart) Obstacles(ctx context.Context) []condition.Condition {
	o := &n.Options
	proof := newSettingsProof(*o, Environment{})
	if o.PKIDir == "" { // the keeper would make these files anew
		proof.running.ClientTLS, proof.running.PeerTLS = config.TLS{}, config.TLS{}
	}
	err, files := cmp.Or(refuseOthers(*o), refuseUnprotected(o)), []string(nil)
	if err == nil && n.Runs {
		err = checkAddresses(listenURLs(o), listenURLs(o))
	} else if err == nil {
		err = checkAddresses(nil, listenURLs(o))
	}
	if err == nil && !n.Runs && o.PKIDir != "" { // a running keeper reports its files itself
		keeper := keeperOptionsOf(o)
		keeper.Backup, _ = backups.Open(o) // the plan only names it
		if plan, err := pki.CheckStart(keeper); err != nil {
			return selfcheck.RestartUnsafe("the next start would fail: "+err.Error(), plan).Against
		}
	}
	for _, step := range proof.steps(o) {
		if err == nil && readsAsService(step.files) {
			err, files = step.run(), step.files
		}
	}
	switch {
	case err != nil:
		unnamed := selfcheck.CorrectSettings(o).Target
		return selfcheck.RestartUnsafe("the next start would fail: "+err.Error(), proof.repair(err, files).Map(func(s remedy.Step) remedy.Step {
			if s.Action == remedy.ActionCorrect && s.Target == unnamed {
				return remedy.Correct(n.File)
			}
			return s
		})).Against
	case !n.Runs && o.HasFiles() && filepath.IsAbs(o.DataDir):
		return selfcheck.StoppedDirectory(ctx, o).Against
	}
	return nil
}

// readsAsService reports whether a step reads files, and a command sees them as the service does.
func readsAsService(files []string) bool {
	files = slices.DeleteFunc(slices.Clone(files), func(path string) bool { return path == "" })
	return len(files) > 0 && !slices.ContainsFunc(files, func(path string) bool {
		return !filepath.IsAbs(path) || isPipe(path) || strings.HasPrefix(path, "/run/credentials/")
	})
}

// The code below checks what a start needs of the machine: its addresses, and the server's binary.

// absentAddress is the error for an IP address that cannot be bound.
type absentAddress struct{ ip string }

func (e *absentAddress) Error() string { return e.ip + " is not an address of this machine" }

// takenAddress is the error for a port at which another program listens.
type takenAddress struct {
	address string
	// changed is set if the server runs at other ports, so that this one comes from a change of its settings.
	changed bool
}

func (e *takenAddress) Error() string {
	return "listen on " + e.address + ": " + syscall.EADDRINUSE.Error()
}

var errNotExecutable = errors.New("is not executable")

// checkAddresses binds each IP address for a moment. It also tries the port, if that is new.
func checkAddresses(running, next config.URLs) error {
	for _, u := range next {
		if path := cmp.Or(u.Opaque, u.Host+u.Path); front.IsSocket(u) && !strings.HasPrefix(path, "@") {
			if _, err := os.Stat(filepath.Dir(path)); err != nil {
				return fmt.Errorf("listen on %s: %w", path, err)
			}
		}
		if front.IsSocket(u) || net.ParseIP(u.Hostname()) == nil {
			continue
		}
		var socket io.Closer
		var err error
		if slices.ContainsFunc(running, func(own url.URL) bool { return own.Port() == u.Port() }) {
			socket, err = net.ListenPacket("udp", net.JoinHostPort(u.Hostname(), "0"))
		} else {
			socket, err = net.Listen("tcp", u.Host)
		}
		if err == nil {
			socket.Close()
		} else if errno, _ := errors.AsType[syscall.Errno](err); errno == syscall.EADDRNOTAVAIL {
			return fmt.Errorf("listen on %s: %w", u.Host, &absentAddress{u.Hostname()})
		} else if errno == syscall.EADDRINUSE {
			return &takenAddress{u.Host, len(running) > 0}
		}
	}
	return nil
}

// program is the binary from which the server was started. The zero value stands for one that is unknown.
type program struct {
	path   string
	header [64]byte // of ELF
}

func runningProgram() program {
	path, _ := os.Executable() // readProgram fails too
	p, _, err := readProgram(path)
	if err != nil || p.check() != nil {
		return program{}
	}
	return p
}

func readProgram(path string) (p program, _ os.FileInfo, _ error) {
	f, err := os.Open(path)
	if err != nil {
		return p, nil, err
	}
	defer f.Close()
	p.path = path
	if _, err := f.ReadAt(p.header[:], 0); err != nil && !errors.Is(err, io.EOF) {
		return p, nil, err
	}
	info, err := f.Stat()
	return p, info, err
}

// check returns an error unless the path has a whole binary for this machine. It may be of any release, and is not run.
func (p program) check() error {
	const magicAndClass, machineAt = 6, 18
	if p.path == "" {
		return nil
	}
	switch now, info, err := readProgram(p.path); {
	case errors.Is(err, os.ErrPermission):
		return fmt.Errorf("%s %w: %w", p.path, errNotExecutable, os.ErrPermission)
	case err != nil:
		return fmt.Errorf("the server's binary: %w", err)
	case errors.Is(unix.Access(p.path, unix.X_OK), unix.EACCES): // also on a mount with noexec
		return fmt.Errorf("%s %w", p.path, errNotExecutable)
	case bytes.HasPrefix(now.header[:], []byte("#!")):
	case !bytes.Equal(now.header[:magicAndClass], p.header[:magicAndClass]), !bytes.Equal(now.header[machineAt:][:2], p.header[machineAt:][:2]):
		return fmt.Errorf("%s is not a binary for this machine", p.path)
	case uint64(info.Size()) < now.sectionsAt():
		return fmt.Errorf("%s is truncated", p.path)
	}
	return nil
}

// sectionsAt returns the offset of the table of sections, which the system's linker puts at the end of the file.
func (p program) sectionsAt() uint64 {
	const classAt, class32, offsetAt32, offsetAt64 = 4, 1, 32, 40
	if p.header[classAt] == class32 {
		return uint64(binary.NativeEndian.Uint32(p.header[offsetAt32:]))
	}
	return binary.NativeEndian.Uint64(p.header[offsetAt64:])
}

// listenURLs returns the URLs that a start binds on the system's network.
func listenURLs(o *config.Options) config.URLs {
	if o.Machine.Network != nil {
		return nil
	}
	urls := slices.Concat(o.ListenClientURLs, o.ListenClientHTTPURLs, o.ListenMetricsURLs)
	if o.HasFiles() {
		urls = append(urls, o.ListenPeerURLs...)
	}
	return urls
}

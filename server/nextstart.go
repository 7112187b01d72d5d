package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"syscall"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/status/selfcheck"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/diagnose"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
)

// This file has the promise about restarts for a server that runs. It reads the settings and their files with the code of a start.

// settingsProof reads what the next start would read outside the data directory. It changes nothing.
type settingsProof struct {
	running config.Options
	env     Environment
	read    reader
	// pipes has the files that could be read only once at the start. They may be gone by now.
	pipes []string
	// others returns the names of the other members. Optional.
	others func() []string
}

// newSettingsProof should be called before the start reads its files.
func newSettingsProof(o config.Options, env Environment, read reader) *settingsProof {
	env.Logger = slog.New(slog.DiscardHandler) // the start has logged its warnings
	p := &settingsProof{running: o, env: env, read: read}
	p.pipes = slices.DeleteFunc(filesOf(&o), func(path string) bool { return !isPipe(path) })
	if _, err := os.Stat(o.ConfigFile); o.ConfigFile != "" && (err != nil || isPipe(o.ConfigFile)) { // it has been read already
		p.pipes = append(p.pipes, o.ConfigFile)
	}
	return p
}

// SettingsProof returns the host's evidence for condition.Restart. It holds for all stores, which do not gather it themselves.
func (h *Hosting) SettingsProof() condition.Proof {
	return newSettingsProof(h.opts, h.env, (*setup).readForHost).prove
}

// filesOf returns the files that the settings name.
func filesOf(o *config.Options) []string {
	s3 := o.BucketAccess().S3
	files := []string{o.InitialRootPasswordFile, o.BackupIdentityFile, s3.CredentialsFile, s3.CAFile, o.DatastorePasswordFile}
	for option := range strings.SplitSeq(o.AuthToken, ",") {
		if name, path, _ := strings.Cut(option, "="); name == "pub-key" || name == "priv-key" {
			files = append(files, path)
		}
	}
	for _, t := range []config.TLS{o.ClientTLS, o.PeerTLS} {
		files = append(files, t.CertFile, t.KeyFile, t.TrustedCAFile, t.CRLFile, t.ClientCertFile, t.ClientKeyFile)
	}
	return slices.DeleteFunc(files, func(path string) bool { return path == "" })
}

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
	piped := condition.Evidence{State: condition.NotShown, Text: "a setting comes from a pipe, which cannot be read again"}
	if p.readOnce(p.running.ConfigFile) {
		return piped
	}
	next, err := p.running.Reload()
	if err != nil {
		if !errors.As(err, new(*config.FileError)) && !errors.As(err, new(*fs.PathError)) {
			err = &config.FileError{Path: p.running.ConfigFile, Err: err}
		}
		return condition.KeptUnless(startFails(&p.running, err))
	}
	if key := p.leadsAway(&next); key != "" {
		place := next.ConfigFile
		if line := next.LineOf(key); line > 0 {
			place = fmt.Sprintf("line %d of %s", line, place)
		}
		return selfcheck.RestartUnsafe(fmt.Sprintf("with the %s that is now in %s, the server would not come back as the same server after a restart", key, place),
			remedy.If("the change is a mistake", selfcheck.CorrectSettings(&next)).OrIf("it is planned, and all else is ready for it", remedy.Restart()))
	}
	if dir := inPrivateTmp(disk.ReadMountTable(), &next); dir != "" {
		return selfcheck.RestartUnsafe(dir+" is in the service's private temporary directory, which systemd deletes whenever the server stops", nil)
	}
	if slices.ContainsFunc(filesOf(&next), p.readOnce) {
		return piped
	}
	if err := cmp.Or(p.readFiles(&next), checkAddresses(listenURLs(&p.running), listenURLs(&next))); err != nil {
		return condition.KeptUnless(startFails(&next, err))
	}
	if effort == condition.Light || !next.UsesDatabase() {
		return condition.KeptUnless()
	}
	switch err := p.env.probe(ctx, &next); {
	case err == nil:
		return condition.KeptUnless()
	case ctx.Err() != nil:
		return condition.Evidence{State: condition.NotKnown, Text: "the database has not responded to a new connection in time"}
	default:
		cause, plan := diagnose.Database(err, selfcheck.ClientOf(&next))
		return selfcheck.RestartUnsafe("a new connection to the database fails: "+cmp.Or(cause, strings.Join(strings.Fields(err.Error()), " ")), plan)
	}
}

// readFiles returns the error with which a start would fail to read its files.
func (p *settingsProof) readFiles(next *config.Options) error {
	s := &setup{opts: *next, env: p.env, logger: p.env.Logger}
	_, err := p.read(s)
	// The TLS files in use have a proof of their own.
	if err == nil && (!reflect.DeepEqual(next.ClientTLS, p.running.ClientTLS) || !reflect.DeepEqual(next.PeerTLS, p.running.PeerTLS)) {
		err = s.network().ReadTLS()
	}
	if err == nil && next.UsesDatabase() {
		err = p.env.schema(next).Check()
	}
	if err == nil && p.env.OwnsProcess {
		err = checkLogFiles(next)
	}
	return err
}

// startFails returns the condition for an error that a start with these options would meet.
func startFails(o *config.Options, err error) condition.Condition {
	if refused, ok := errors.AsType[*bindError](err); ok {
		return refused.condition(o.Name)
	}
	steps := health.RepairFiles(err, filesOf(o)...)
	if len(steps) == 0 || errors.As(err, new(*config.FileError)) && !errors.Is(err, fs.ErrPermission) {
		steps = []remedy.Step{selfcheck.CorrectSettings(o)}
	}
	return condition.Condition{Name: condition.RestartUnsafe, Text: "the next start would fail: " + err.Error(), Plan: remedy.Do(steps...)}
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

// inPrivateTmp returns a directory of the server that lies on a mount of systemd's PrivateTmp, or "". Writes succeed there, so no other
// check notices that they will be lost.
func inPrivateTmp(mounts disk.MountTable, o *config.Options) string {
	dirs := placesOf(o)
	if o.HasFiles() {
		dirs = append(dirs, o.DataDir, o.WALDir)
	}
	for _, dir := range dirs {
		if dir != "" && strings.Contains(mounts.Of(config.AbsoluteIfSet(dir)).Root, "/systemd-private-") {
			return dir
		}
	}
	return ""
}

func checkLogFiles(o *config.Options) error {
	if slices.Contains(o.LogOutputs, config.LogOutputJournal) {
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

// bindError says that the server cannot listen at an address.
type bindError struct {
	address string
	errno   syscall.Errno
}

func (e *bindError) Error() string { return "cannot bind " + e.address + ": " + e.errno.Error() }

// condition has a way that only looks, because the program that holds a port may be one that must keep it.
func (e *bindError) condition(server string) condition.Condition {
	look := remedy.Run("see this machine's addresses", "ip", "-brief", "address")
	if e.errno == syscall.EADDRINUSE {
		look = remedy.Run("see which program has the port", "ss", "-ltnp")
	}
	return condition.Condition{Name: condition.RestartUnsafe, Text: server + " " + e.Error(), Plan: remedy.Do(look)}
}

// reportBind takes the result of each attempt to listen. A start waits for a port that is in use, and the status must say so meanwhile.
func (s *setup) reportBind(err error) {
	var found []condition.Condition
	if failed, ok := errors.AsType[*net.OpError](err); ok && errors.Is(err, syscall.EADDRINUSE) {
		if address, isTCP := failed.Addr.(*net.TCPAddr); isTCP {
			found = append(found, (&bindError{address.String(), syscall.EADDRINUSE}).condition(s.opts.Name))
		}
	}
	s.binding.Report(found...)
}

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
		} else if errno, _ := errors.AsType[syscall.Errno](err); errno == syscall.EADDRNOTAVAIL || errno == syscall.EADDRINUSE {
			return &bindError{u.Host, errno}
		}
	}
	return nil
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

// placesOf returns the directories of the backup and of the witness.
func placesOf(o *config.Options) (dirs []string) {
	if place := o.BackupDestination(); place.IsSet() && !place.InBucket() {
		dirs = append(dirs, place.Absolute().Dir())
	}
	if filepath.IsAbs(o.Witness) {
		dirs = append(dirs, o.Witness)
	}
	return slices.Compact(dirs)
}

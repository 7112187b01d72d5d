package setupcmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/cli/installed"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// This file makes the changes. It writes a draft of the settings, points keelson.env at the missing keelson.yaml, and gives the draft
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
	readable := func(f *os.File) error { return errors.Join(f.Chown(-1, s.service.gid), f.Chmod(0o640)) } // the server tests its next start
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
	return syncdir.Sync(filepath.Dir(path))
}

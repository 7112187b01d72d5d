package pastcmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"

	"filippo.io/age"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/backup/agekeys"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// This file saves what a running server still has. If its directory was deleted, that is the only copy.

// rescued is such a snapshot. Its name has the revision, so that a later run knows it without a key.
type rescued struct {
	path     string
	revision int64 // the snapshot may have later writes too
}

var rescuedName = regexp.MustCompile(`^\.` + labelPrefix + `[\d-]+-rev(\d+)\.db(\.age)?$`)

// rescueStem returns what the names of the snapshots begin with.
func (in *installation) rescueStem() string {
	if in.opts.Datastore != "" {
		return in.DataDir
	}
	return filepath.Clean(in.opts.DataDir)
}

// newestRescued returns the snapshot with the highest revision that any run has saved. It is zero if there is none.
func (in *installation) newestRescued() (newest rescued) {
	dir, stem := filepath.Split(in.rescueStem())
	entries, _ := os.ReadDir(dir) // it may be missing
	for _, e := range entries {
		rest, ok := strings.CutPrefix(e.Name(), stem)
		if m := rescuedName.FindStringSubmatch(rest); ok && m != nil {
			if revision, err := strconv.ParseInt(m[1], 10, 64); err == nil && revision >= newest.revision {
				newest = rescued{filepath.Join(dir, e.Name()), revision}
			}
		}
	}
	return newest
}

func (in *installation) serves() bool { return in.running != nil && !in.running.Waits() }

// look describes the store that the server has now: it asks the server, or reads the data of a stopped one.
func (in *installation) look(ctx context.Context) (restore.Present, error) {
	if !in.serves() {
		return targetOf(&in.opts).Look(ctx)
	}
	conn, status, err := in.running.Connect(ctx, in.p.Machine)
	if err != nil {
		return restore.Present{}, err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	members, err := pb.NewClusterClient(conn).MemberList(ctx, new(pb.MemberListRequest))
	present := restore.Present{Revision: status.GetHeader().GetRevision(), Members: len(members.GetMembers())}
	if err == nil && status.GetLeader() != 0 { // without a leader the request would only time out
		auth, _ := pb.NewAuthClient(conn).AuthStatus(ctx, new(pb.AuthStatusRequest))
		present.HasAuth = auth.GetEnabled()
	}
	return present, err
}

// rescue saves a snapshot, as "snapshot save --lost-quorum" does. The result is zero if no server serves.
func (in *installation) rescue(ctx context.Context) (saved rescued, err error) {
	if in.running, _, err = in.search(); err != nil || !in.serves() { // the question may have taken long
		return rescued{}, err
	}
	conn, status, err := in.running.Connect(ctx, in.p.Machine)
	if err == nil {
		defer conn.Close()
		saved.revision = status.GetHeader().GetRevision()
		saved.path = fmt.Sprintf("%s.%s-rev%d.db", in.rescueStem(), in.label, saved.revision)
		if len(in.opts.BackupRecipients) > 0 {
			saved.path += ".age"
		}
		err = in.download(ctx, conn, saved.path)
	}
	switch {
	case err != nil && ctx.Err() != nil:
		return rescued{}, errors.New("interrupted: nothing was changed")
	case err != nil:
		return rescued{}, fmt.Errorf("save what the server still has: %w\nNothing was changed. Save it elsewhere with 'keelson snapshot save --local "+
			"--lost-quorum FILE', or skip the snapshot. Then stop the server, and run the command again", etcdclient.PlainError(err))
	}
	in.p.Note("Saved what the server has in " + saved.path + ".")
	return saved, nil
}

// download encrypts on the way, so that no disk gets the plain snapshot.
func (in *installation) download(ctx context.Context, conn grpc.ClientConnInterface, path string) (err error) {
	uid, gid, err := in.Owner()
	if err != nil {
		return err
	}
	file, err := os.OpenFile(path+partSuffix, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600) // root must not follow a link of the server's user
	if err != nil {
		return err
	}
	_ = file.Chown(uid, gid) // only root can do that, and only root needs to
	defer func() {
		if err != nil {
			_ = os.Remove(file.Name()) // it is gone if only the last sync has failed
		}
		err = errors.Join(err, file.Close())
	}()
	var to io.Writer = file
	finish := func() error { return nil }
	if len(in.opts.BackupRecipients) > 0 {
		recipients, err := agekeys.Recipients(in.opts.BackupRecipients)
		if err != nil {
			return err
		}
		sealed, err := age.Encrypt(file, recipients...)
		if err != nil {
			return err
		}
		to, finish = sealed, sealed.Close
	}
	defer in.p.Progress().Clear()
	show := in.p.Progress().Meter(display.Bytes)
	if _, err := etcdclient.Download(etcdclient.AcceptOld(ctx), conn, to, func(done, total int64) { show("saving", done, total) }); err != nil {
		return err
	}
	if err := errors.Join(finish(), disk.SyncFile(file)); err != nil {
		return err
	}
	return datadir.Rename(file.Name(), path)
}

package sim

import (
	"context"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/sim/simbucket"
	"github.com/keelson-io/keelson/test/sim/simdisk"
	"github.com/keelson-io/keelson/test/sim/simshare"
)

// The place has the backups and the witness. It is a bucket, or a directory on a share. This file hides which, and has the share's faults.

const (
	// shareSyncTime is the longest that a healthy share takes for a change.
	shareSyncTime = 4 * time.Millisecond

	promiseMounted = "nothing is written in the place of a share that is not mounted"
)

func usesPlace(p *plan) bool  { return hasBackups(p) || p.witness }
func usesBucket(p *plan) bool { return usesPlace(p) && !p.share }
func onShare(p *plan) bool    { return p.share }

var shareFaults = []fault{
	{kind{"hanging share", onShare}, (*world).cutFromPlace},
	{kind{"flaky share", onShare}, (*world).spoilShare},
	{kind{"full share", onShare}, func(w *world, _ *node) func() { return w.fillPlace() }},
	{kind{"unmounted share", onShare}, (*world).unmountShare},
	{kind{"power cut in a write to the share", onShare}, (*world).cutPowerAtShare},
}

// shareLink is a node's connection to the share, with its faults.
type shareLink struct {
	stall   gate
	failing atomic.Int64 // the percentage of operations that fail
	trap    trap[disk.Op]
}

func (w *world) place() string {
	if w.plan.share {
		return w.share.Path()
	}
	return "s3://" + bucketName
}

// objects returns a view of a folder of the place, without faults.
func (w *world) objects(folder string) destination.Target {
	if w.plan.share {
		return w.share.Objects(folder)
	}
	return w.bucket.Objects(folder)
}

// placeNames returns the names of all objects, in order.
func (w *world) placeNames() (names []string) {
	w.must(destination.ListObjects(context.Background(), w.objects(""), "", func(name string, _ int64) {
		names = append(names, strings.TrimSuffix(name, "/record")) // without hard links a record of the witness is a folder
	}))
	return names
}

func (w *world) removeObject(name string) error {
	return w.objects("").RemoveObject(context.Background(), name)
}

// cutFromPlace makes a server's calls hang.
func (w *world) cutFromPlace(n *node) (end func()) {
	if w.plan.share {
		return n.shareLink.stall.shut()
	}
	return w.cut(n.host, w.net.Host(bucketHost))
}

func (w *world) fillPlace() (end func()) {
	if w.plan.share {
		w.fullShares.Add(1)
		w.share.SetFree(0)
		return func() {
			if w.fullShares.Add(-1) == 0 {
				w.share.SetFree(simdisk.Plenty)
			}
		}
	}
	w.bucketTrouble.Store(&bucketTrouble{kinds: []simbucket.Kind{simbucket.Put, simbucket.Multipart}, fault: simbucket.Fail, percent: 100})
	return func() { w.bucketTrouble.Store(nil) }
}

// cutPowerOfShare must be called while no server runs.
func (w *world) cutPowerOfShare() {
	if w.plan.share {
		w.tell("  the share loses its power too")
		w.must(w.share.CutPower(w.newDir()))
	}
}

// useShare makes a process a user of the share, if there is one. The life is nil for a command.
func (w *world) useShare(l *life) *simshare.User {
	if !w.plan.share {
		return nil
	}
	return w.share.NewUser(func(op disk.Op) error {
		if op.Kind == disk.Link && w.plan.has(noHardLinks) {
			return syscall.EPERM
		}
		if op.Kind != simshare.Read {
			w.dice.sleep(shareSyncTime)
		}
		if op.Kind == disk.Sync && w.fullShares.Load() > 0 {
			return syscall.ENOSPC // another program takes the room of what expires
		}
		if l == nil {
			return nil
		}
		return l.passShare(op)
	})
}

func (l *life) passShare(op disk.Op) error {
	link, d := &l.node.shareLink, l.node.w.dice
	defer l.pause.Yield()
	link.stall.Yield()
	_ = l.pass(seamShare, "a "+op.Kind.String()+" on the share") // it is given no error to return
	link.trap.pass(op)
	if !d.chance(int(link.failing.Load())) {
		return nil
	}
	l.node.w.reach(sharePath(op.Kind))
	if op.Kind == disk.Link && d.chance(30) {
		return simshare.Late{Errno: syscall.EEXIST} // NFS has sent it twice
	}
	return pick[error](d, syscall.EIO, simshare.Late{Errno: syscall.EIO})
}

var shareKinds = []disk.Kind{simshare.Read, disk.Sync, disk.SyncDir, disk.Rename, disk.Link, disk.Remove}

func sharePath(kind disk.Kind) string { return "share: a fault in a " + kind.String() }

func (w *world) spoilShare(*node) func() {
	percent := pick[int64](w.dice, 5, 20, 100)
	w.tell("  %d %% of its operations fail", percent)
	each(w.nodes, func(n *node) { n.shareLink.failing.Add(percent) })
	return func() {
		w.dice.sleep(0, 0, time.Minute) // merges and listings are rare
		each(w.nodes, func(n *node) { n.shareLink.failing.Add(-percent) })
	}
}

// withinShareWrite calls strike once, and mostly within a change of the share by a server.
func (w *world) withinShareWrite(n *node, strike func()) {
	isChange := func(op disk.Op) bool { return op.Kind != simshare.Read }
	if !n.shareLink.trap.spring(1+w.dice.intN(8), 20*time.Second, isChange, func(op disk.Op) {
		w.tell("  it strikes %s in a %v of %s", n, op.Kind, filepath.Base(op.Path))
		strike()
	}) {
		strike()
	}
}

func (w *world) cutPowerAtShare(*node) (end func()) {
	w.withinShareWrite(w.leader(), func() { end = w.cutAllPowerNow() })
	return end
}

func (w *world) unmountShare(*node) func() {
	var mount func() error
	w.withinShareWrite(w.leader(), func() { mount = w.share.Unmount() })
	return func() {
		if err := mount(); err != nil {
			w.fail(promiseMounted, "a server has created the path on its own disk: %v", err)
		}
	}
}

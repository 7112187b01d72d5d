package crash

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io/fs"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/await"
)

// The files of a data directory.
const (
	databaseFile = "member/keelson.db"
	journalFile  = databaseFile + "-journal"
	raftDir      = "member/raft"
	spareFile    = raftDir + "/spare.seg.tmp"
)

// image is the content of a data directory, by relative path. The contents are shared, and must not be changed.
type image map[string][]byte

func readImage(t *testing.T, dir string) image {
	t.Helper()
	im := image{}
	for _, path := range files(t, dir) {
		b, err := os.ReadFile(path)
		if errors.Is(err, fs.ErrNotExist) {
			continue // a running server has removed its journal
		}
		if err != nil {
			t.Fatal(err)
		}
		im[strings.TrimPrefix(path, dir+"/")] = b
	}
	return im
}

// write replaces dir with the image. Zeros at the end of a file become a hole, which is faster.
func (im image) write(t *testing.T, dir string) {
	t.Helper()
	err := errors.Join(os.RemoveAll(dir), os.MkdirAll(filepath.Join(dir, raftDir), 0o700))
	for name, b := range im {
		path := filepath.Join(dir, name)
		err = errors.Join(err, os.WriteFile(path, b[:usedBytes(b)], 0o600), os.Truncate(path, int64(len(b))))
	}
	if err != nil {
		t.Fatal(err)
	}
}

// usedBytes returns the length of b without the zeros at its end.
func usedBytes(b []byte) int {
	for zeros := make([]byte, diskBlock); bytes.HasSuffix(b, zeros); {
		b = b[:len(b)-diskBlock]
	}
	return len(bytes.TrimRight(b, "\x00"))
}

// segments returns the files of the Raft log, oldest first.
func (im image) segments() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(im)), func(name string) bool { return !strings.HasSuffix(name, ".seg") })
}

// specimen is a store that is not running, and what is known about it.
type specimen struct {
	image image
	// truths has the truth after each request since the last clean stop, and begins with the truth at that stop.
	truths []truth
	killed bool
	// reused is set if the newest file of the Raft log held other frames before.
	reused bool
	// databases has earlier contents of the database.
	databases [][]byte
	member    *pb.Member
	// snapshot is the path of a snapshot from the last clean stop.
	snapshot string
}

// builder makes a specimen.
type builder struct {
	author
	specimen
	t   *testing.T
	srv *server
}

// endings are the ways in which a specimen's last run ends.
var endings = []struct {
	name  string
	end   func(*builder, context.Context)
	roles []string // the files that are damaged
}{
	{"stopped-young", (*builder).endStopped, []string{roleDatabase, roleNewest, roleOlder, roleOther}},
	{"stopped-aged", func(b *builder, ctx context.Context) { b.age(ctx); b.defragment(ctx); b.endStopped(ctx) }, []string{roleDatabase}},
	{"killed-idle", (*builder).endKilled, []string{roleNewest, roleOlder, roleOther}},
	{"killed-in-save", (*builder).endInSave, []string{roleDatabase, roleJournal}},
	{"killed-in-copy", (*builder).endInCopy, []string{roleNewest, roleOlder}},
	{"killed-aged", func(b *builder, ctx context.Context) { b.age(ctx); b.defragment(ctx); b.endKilled(ctx) }, []string{roleDatabase}},
	{"killed-reused", func(b *builder, ctx context.Context) { b.age(ctx); b.endKilled(ctx) }, []string{roleNewest}},
}

// buildSpecimen runs a server three times. Each start begins a file of the Raft log, and each compaction leaves holes in the database.
func buildSpecimen(t *testing.T, srv *server, end func(*builder, context.Context)) specimen {
	b := &builder{t: t, srv: srv, author: author{rng: rand.New(rand.NewPCG(*seed, 0)), truths: []truth{{rev: 1}}}}
	b.start()
	ctx := t.Context()
	b.addUser(ctx, "root")
	b.grant(ctx, 100_001)
	b.grant(ctx, 100_002)
	b.txn(ctx, edit{key: "release/1", value: b.value(70_000)})
	b.churn(ctx, 100)
	b.compact(ctx, 30)
	_, err := b.AuthEnable(ctx, &pb.AuthEnableRequest{})
	b.must(err)
	b.stop()

	ctx = b.restart()
	b.addUser(ctx, "pod")
	b.churn(ctx, 40)
	b.revokeOldest(ctx)
	b.grant(ctx, 100_003)
	b.txn(ctx, edit{key: "release/2", value: b.value(150_000)})
	b.churn(ctx, 40)
	b.compact(ctx, 60)
	members, err := b.MemberList(ctx, &pb.MemberListRequest{})
	b.must(err)
	b.member, b.snapshot = members.Members[0], filepath.Join(t.TempDir(), "snapshot")
	b.must((&audit{api: b.api, truth: b.now(), file: b.snapshot}).snapshot(ctx))
	b.stop()

	end(b, b.restart())
	b.specimen.truths = b.author.truths
	return b.specimen
}

func (b *builder) must(err error) {
	b.t.Helper()
	if err = errors.Join(b.err, err); err != nil {
		b.t.Fatal(err)
	}
}

func (b *builder) path(name string) string { return filepath.Join(b.srv.DataDir, name) }

func (b *builder) start() {
	b.must(b.srv.Start(b.t.Context()))
	var err error
	b.api, err = dialAPI(b.srv.Endpoint)
	b.must(err)
	client := b.api
	b.t.Cleanup(func() { client.Close() })
}

// restart starts the stopped server, and returns the context of the user root.
func (b *builder) restart() context.Context {
	b.databases = append(b.databases, b.image[databaseFile])
	b.start()
	ctx, err := b.login(b.t.Context(), "root")
	b.must(err)
	return ctx
}

func (b *builder) stop() {
	b.must(b.Close())
	b.must(b.srv.terminate())
	b.image, b.author.truths = readImage(b.t, b.srv.DataDir), []truth{b.now()}
}

func (b *builder) kill() {
	b.must(b.srv.Kill())
	b.image, b.killed = readImage(b.t, b.srv.DataDir), true
}

// lastWrites are too few for a flush. So after a kill only the Raft log has them.
func (b *builder) lastWrites(ctx context.Context) {
	b.churn(ctx, 15)
	b.compact(ctx, 50)
	b.grant(ctx, 100_004)
	b.churn(ctx, 15)
	b.revokeOldest(ctx)
	b.churn(ctx, 5)
	b.txn(ctx, edit{key: "last", value: b.value(20 << b.rng.IntN(10))}) // within a sector, or over several blocks
}

func (b *builder) endStopped(ctx context.Context) {
	b.lastWrites(ctx)
	b.stop()
}

func (b *builder) endKilled(ctx context.Context) {
	b.lastWrites(ctx)
	b.kill()
}

// endInSave makes the files that a kill in the middle of a save leaves. No test can time such a kill. So the server finishes the save of
// a clean stop, while a second link keeps the journal. The first half of that save's writes is then applied to the earlier files.
func (b *builder) endInSave(ctx context.Context) {
	b.lastWrites(ctx)
	before, journal := b.stopWithJournal()
	for try := 1; !undoesTo(journal, before); try++ { // a save in the background came between
		if try == 10 {
			b.t.Fatal("the stop leaves no journal for the database from before it")
		}
		b.author.truths = []truth{b.now()}
		b.churn(b.restart(), 30)
		before, journal = b.stopWithJournal()
	}
	old, saved, page := before[databaseFile], b.image[databaseFile], pageBytes(before[databaseFile])
	// A save writes the trailer with a new stamp, then the pages in ascending order, and the first page last.
	mixed := make([]byte, max(len(old), len(saved))/page*page)
	copy(mixed, old)
	mixed = binary.BigEndian.AppendUint32(append(mixed, "keelson save"...), binary.BigEndian.Uint32(old[stampAt:])+8)
	records := journalRecords(journal, page)
	for _, record := range records[1 : 1+len(records)/2] {
		at := (int(binary.BigEndian.Uint32(journal[record:])) - 1) * page
		copy(around(mixed, at, page), around(saved, at, page))
	}
	before[databaseFile], before[journalFile] = mixed, journal
	b.image, b.killed = before, true
}

// stopWithJournal stops the server. It returns the files from before the stop, and the first journal that was written since.
func (b *builder) stopWithJournal() (before image, journal []byte) {
	b.must(nil)
	before = readImage(b.t, b.srv.DataDir)
	kept := filepath.Join(b.t.TempDir(), "journal")
	b.must(os.WriteFile(kept, nil, 0o600))
	if err := os.Link(kept, b.path(journalFile)); !errors.Is(err, fs.ErrExist) {
		b.must(err)
	}
	b.must(b.Close())
	b.must(b.srv.terminate())
	b.image = readImage(b.t, b.srv.DataDir)
	journal, err := os.ReadFile(kept)
	b.must(err)
	return before, journal
}

// stampAt is where the first page has the number of the last save.
const stampAt = 24

// journalRecords returns the offsets of a journal's records, which follow a block of headers. A record is a page number, the page, and
// a checksum. The first record has the first page.
func journalRecords(journal []byte, page int) (offsets []int) {
	for i := range int(binary.BigEndian.Uint32(journal[diskBlock-diskSector+8:])) {
		offsets = append(offsets, diskBlock+i*(page+8))
	}
	return offsets
}

// undoesTo reports whether a journal restores the database of an image that has no journal.
func undoesTo(journal []byte, im image) bool {
	return len(journal) > 2*diskBlock && im[journalFile] == nil && bytes.HasPrefix(journal[diskBlock+4:], im[databaseFile][:stampAt+4])
}

// endInCopy kills a server while another program reads its directory. The last writes are then in a file that only grows.
func (b *builder) endInCopy(ctx context.Context) {
	b.churn(ctx, 5)
	before := len(files(b.t, b.path(raftDir)))
	f, err := os.Open(b.path(databaseFile))
	b.must(err)
	defer f.Close()
	await.Until(b.t, "a new file of the Raft log", func() bool {
		_, err := f.ReadAt(make([]byte, 1), 0)
		b.churn(ctx, 1)
		b.must(err)
		return len(files(b.t, b.path(raftDir))) > before
	})
	b.endKilled(ctx)
}

// age writes until the server has cut its Raft log and reuses a file of it, as every server does after a while. The Raft log then lacks
// the older values, so it cannot heal them.
func (b *builder) age(ctx context.Context) {
	filler := b.value(500_000)
	for _, want := range []bool{true, false} {
		await.Until(b.t, "the reuse of a file of the Raft log", func() bool {
			b.txn(ctx, edit{key: "filler", value: filler})
			b.must(nil)
			_, err := os.Stat(b.path(spareFile))
			return (err == nil) == want
		})
	}
	b.txn(ctx, edit{key: "filler"})
	b.churn(ctx, 50)
	b.compact(ctx, 45)
	b.reused = true
}

// defragment makes the database small, so that damage hits pages in use. The Raft log then begins in a new file.
func (b *builder) defragment(ctx context.Context) {
	_, err := b.Defragment(ctx, &pb.DefragmentRequest{})
	b.must(err)
	b.reused = false
}

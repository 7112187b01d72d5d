package continuous

import (
	"context"
	"fmt"
	"path/filepath"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

// A reader of a distant bucket makes at most two GETs for each small object, however many uploads were merged into it.
func TestDistantBucket(t *testing.T) {
	t.Parallel()
	const uploads, latency = 70, 40 * time.Millisecond
	b, r := newBucket(t), newRecord()
	s, reader := alone(t, b, "--backup-continuous=10ms"), newReader(t, bucketFlags("--from", b.proxy.URL))
	reader.awaitSafe(t, 1)
	finish := r.follow(t, s)
	for i := range uploads {
		before := b.count(&b.changes)
		assert.OK(t, r.put(t.Context(), s[0], &pb.PutRequest{Key: fmt.Append(nil, "/live/", i), Value: []byte("value")}))
		await.Until(t, "an upload", func() bool { return b.count(&b.changes) > before })
	}
	var objects []string
	eventually(t, "the merges", func(context.Context) (err error) {
		if objects, err = filepath.Glob(filepath.Join(b.dir, "continuous/v1/*/*/[bl]*")); len(objects) > uploads/2 {
			return fmt.Errorf("there are %d bases and log objects", len(objects))
		}
		return err
	})
	last := finish()
	stopAtOnce(t, s)
	objects, err := filepath.Glob(filepath.Join(b.dir, "continuous/v1/*/*/[bl]*"))
	assert.OK(t, err)

	b.latency.Store(int64(latency))
	for name, read := range map[string]func() error{
		"at": func() error { return reader.prove(t.Context(), r, last) },
		"restore": func() error {
			_, err := reader.run(t.Context(), "restore", "--data-dir", t.TempDir())
			return err
		},
	} {
		before, start := b.count(&b.downloads), time.Now()
		assert.OK(t, read())
		gets := b.count(&b.downloads) - before
		t.Logf("keelson %s: %d GETs for %d objects, in %v", name, gets, len(objects), time.Since(start))
		if gets == 0 || gets > 2*len(objects) {
			t.Errorf("keelson %s: want at most two GETs for each object", name)
		}
	}
}

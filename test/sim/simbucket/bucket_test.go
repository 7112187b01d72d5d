package simbucket

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"net/http"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
)

// serve returns a bucket, and a real client of its folder "p".
func serve(t *testing.T) (*Bucket, *destination.S3Client) {
	b, l := New("backups"), bubble.Listen(t, "127.0.0.1:0")
	server := &http.Server{Handler: b}
	go server.Serve(l)
	t.Cleanup(func() { server.Close() })
	client, err := destination.OpenS3(destination.S3Options{
		Bucket: "backups", Prefix: "p", Endpoint: "http://" + l.Addr().String(),
		Credentials: destination.StaticKeys("id", "secret", ""), Machine: bubble.Machine(t),
	})
	assert.OK(t, err)
	return b, client
}

func TestObjects(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		b, client := serve(t)
		ctx := t.Context()
		for i := range 2*pageSize + 2 {
			assert.OK(t, client.PutObject(ctx, fmt.Sprint("a/", i), []byte("0123456789")))
		}
		assert.OK(t, client.RemoveObject(ctx, "a/0"))
		if _, err := client.ReadObject(ctx, "a/0", 0, 1); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("a removed object: %v", err)
		}
		var listed []string
		assert.OK(t, destination.ListObjects(ctx, client, "a/", func(name string, _ int64) { listed = append(listed, "p/"+name) }))
		if len(listed) != 2*pageSize+1 || !slices.Equal(listed, b.Names()) {
			t.Errorf("listed %v of %v", listed, b.Names())
		}
		for want, part := range map[string][2]int64{"234": {2, 3}, "89": {8, 5}, "789": {7, math.MaxInt32}, "": {10, 1}} {
			got, err := client.ReadObject(ctx, "a/1", part[0], part[1])
			assert.OK(t, err)
			direct, err := b.Objects("p").ReadObject(ctx, "a/1", part[0], part[1])
			assert.OK(t, err)
			if string(got) != want || string(direct) != want {
				t.Errorf("%v: %q, and directly %q, want %q", part, got, direct, want)
			}
		}
	})
}

func TestUploadInParts(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		b, client := serve(t)
		ctx, data := t.Context(), bytes.Repeat([]byte("seventeen letters"), 1<<20)
		snapshot := destination.Snapshot{Cluster: 1, Revision: 2, Time: time.Now(), Size: int64(len(data))}
		assert.OK(t, client.Put(ctx, snapshot, bytes.NewReader(data)))
		r, err := client.Open(ctx, snapshot.Name())
		assert.OK(t, err)
		defer r.Close()
		if got, err := io.ReadAll(r); err != nil || !bytes.Equal(got, data) {
			t.Errorf("read %d bytes of %d: %v", len(got), len(data), err)
		}
		if all, err := client.List(ctx); err != nil || len(all) != 1 {
			t.Errorf("listed %v: %v", all, err)
		}
		b.OnRequest(func(Kind, string) Fault { return LoseAnswer })
		if err := client.Put(ctx, snapshot, bytes.NewReader(data)); err == nil || len(b.uploads) == 0 {
			t.Fatalf("lost answers left %d uploads: %v", len(b.uploads), err)
		}
		b.OnRequest(nil)
		if err := client.Sweep(ctx, 1); err != nil || len(b.uploads) > 0 {
			t.Errorf("the sweep left %d uploads: %v", len(b.uploads), err)
		}
	})
}

func TestFaults(t *testing.T) {
	for fault, want := range map[Fault]struct{ atOnce, later int }{Fail: {}, Hang: {}, LoseAnswer: {1, 1}, CutBody: {1, 1}, Late: {0, 1}} {
		bubble.Run(t, string(fault), func(t *testing.T) {
			b, client := serve(t)
			b.OnRequest(func(kind Kind, _ string) Fault { return map[Kind]Fault{Put: fault}[kind] })
			if err := client.PutObject(t.Context(), "a", []byte("value")); err == nil || len(b.Names()) != want.atOnce {
				t.Errorf("the put left %v: %v", b.Names(), err)
			}
			if time.Sleep(HangFor); len(b.Names()) != want.later {
				t.Errorf("later the bucket has %v", b.Names())
			}
			assert.OK(t, b.Objects("p").PutObject(t.Context(), "b", []byte("value")))
			var gets atomic.Int32
			b.OnRequest(func(kind Kind, _ string) Fault {
				if kind == Get && gets.Add(1) == 1 {
					return fault
				}
				return None
			})
			if got, err := client.ReadObject(t.Context(), "b", 0, 5); string(got) != "value" || gets.Load() != 2 {
				t.Errorf("read %q with %d requests: %v", got, gets.Load(), err)
			}
		})
	}
}

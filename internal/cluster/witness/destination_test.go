package witness_test

import (
	"errors"
	"io/fs"
	"net/http"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/cluster/witness"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/sim/simbucket"
)

func TestWitnessBesideBackups(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		check := func(err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		l, server := bubble.Listen(t, "127.0.0.1:0"), &http.Server{Handler: simbucket.New("backups")}
		go server.Serve(l)
		defer server.Close()
		client, err := destination.OpenS3(destination.S3Options{
			Bucket: "backups", Prefix: "p", Machine: bubble.Machine(t),
			Endpoint: "http://" + l.Addr().String(), Credentials: destination.StaticKeys("id", "secret", ""),
		})
		check(err)
		const name = "witness-v1/0000000000000001/pact/1"
		for _, where := range []string{t.TempDir(), nt.Bucket(t, client)} {
			ctx := t.Context()
			d, err := destination.Parse(where)
			check(err)
			place, err := witness.Open(d)
			check(err)
			if _, err := place.Read(ctx, name); !errors.Is(err, fs.ErrNotExist) {
				t.Errorf("%s: a missing record: %v", where, err)
			}
			check(place.Create(ctx, name, []byte("first")))
			if err := place.Create(ctx, name, []byte("second")); !errors.Is(err, fs.ErrExist) {
				t.Errorf("%s: the second creation: %v", where, err)
			}

			target, err := d.OpenTarget()
			check(err)
			check(target.Sweep(ctx, 1))
			snapshots, err := target.List(ctx)
			check(err)
			listed, err := archive.List(ctx, target)
			check(err)
			if len(snapshots)+len(listed.Stores)+len(listed.Strays) > 0 {
				t.Errorf("%s seems to have backups: %v, %+v", where, snapshots, listed)
			}
			if got, err := place.Read(ctx, name); string(got) != "first" {
				t.Errorf("%s: read %q, %v", where, got, err)
			}
		}
	})
}

func TestWitnessWithoutS3Client(t *testing.T) {
	missing := filepath.Join(t.TempDir(), "unmounted", "w")
	if place, err := witness.Open(destination.Dir(missing)); err != nil || place.String() != missing {
		t.Errorf("a directory: got %v, %v", place, err)
	}
	if _, err := witness.Open(destination.S3("bucket", "")); err == nil || !strings.Contains(err.Error(), "embed/s3") {
		t.Errorf("a bucket: got %v", err)
	}
}

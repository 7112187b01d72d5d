package releases

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/shortdir"
)

var (
	write  = flag.String("write", "", "write the archives of this release, such as 0.7, and open none")
	binary = flag.String("binary", "keelson", "the binary that writes or opens the archives")
)

// A scenario leaves files as the operator of a release does, and opens them.
type scenario struct {
	name string
	// formats has the minor version of the first release that can run it, and of each later one that stores it in a new format.
	formats     []int
	write, open func(*site)
}

func TestReleases(t *testing.T) {
	releases, err := filepath.Glob("testdata/0.*")
	assert.OK(t, err)
	if *write != "" {
		releases = []string{"testdata/" + *write}
	} else if len(releases) == 0 {
		t.Fatal("testdata has no release")
	}
	// The database outlives the parallel subtests, and only starts if one of them needs it.
	postgres := sync.OnceValue(func() *pg.Server { return pg.Run(t, pg.Options{}) })
	for _, release := range releases {
		minor := minorOf(t, release)
		for _, c := range scenarios {
			if minor < c.formats[0] {
				continue
			}
			t.Run(filepath.Base(release)+"/"+c.name, func(t *testing.T) {
				t.Parallel()
				s := newSite(t, minor)
				s.postgres = postgres
				archive := filepath.Join(release, c.name+".tar.gz")
				if *write != "" {
					c.write(s)
					s.pack(archive)
					return
				}
				if !slices.Contains(c.formats, minor) {
					slow.Test(t)
				}
				s.unpack(archive)
				c.open(s)
			})
		}
	}
}

// TestFirstStartIsKilled kills the server during the start that migrates a store. Each round kills it later than the one before.
func TestFirstStartIsKilled(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	for minor := 1; minor <= 2; minor++ { // later releases have this version's schema
		var whole time.Duration
		for round := range time.Duration(12) {
			s := newSite(t, minor)
			s.unpack(fmt.Sprintf("testdata/0.%d/single.tar.gz", minor))
			v := s.server("single")
			if round > 0 { // the first round measures a start
				assert.OK(t, v.Launch())
				<-time.After(whole * round / 12)
				assert.OK(t, v.Kill())
			}
			began := time.Now()
			assert.OK(t, v.Start(await.Context(t)))
			if round == 0 {
				whole = time.Since(began)
			}
			s.wantAll("last", s.root(v))
			s.kill(v)
		}
	}
}

func minorOf(t *testing.T, release string) int {
	minor, err := strconv.Atoi(strings.TrimPrefix(filepath.Base(release), "0."))
	assert.OK(t, err)
	return minor
}

func newSite(t *testing.T, minor int) *site {
	return &site{T: t, dir: shortdir.New(t), minor: minor, binary: launch.Binary(t, *binary)}
}

// pack writes an archive of the directory. It never replaces one.
func (s *site) pack(archive string) {
	if _, err := os.Stat(archive); err == nil {
		s.Fatalf("%s exists, and the archives of a release must not change", archive)
	}
	assert.OK(s, os.MkdirAll(filepath.Dir(archive), 0o755))
	s.exec("tar", "--create", "--gzip", "--sparse", "--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--file="+s.absolute(archive), ".")
}

func (s *site) unpack(archive string) {
	s.exec("tar", "--extract", "--gzip", "--no-same-owner", "--file="+s.absolute(archive))
}

func (s *site) absolute(path string) string {
	path, err := filepath.Abs(path)
	assert.OK(s, err)
	return path
}

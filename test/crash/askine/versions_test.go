//go:build released

package askine

import (
	"flag"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/launch"
)

var released = flag.String("released", "", "the binary of a released version, for TestVersions: make test-versions builds it")

const fileOff = "KEELSON_KINE_FILE=off"

// releases has the commits of 0.1, 0.2 and so on. Later ones are not listed.
var releases = []string{"20a2900", "26e47f8", "f08451f0", "d69cb284", "65f42a83", "2a0a8647"}

// needs skips the test unless the released version is at least 0.minor.
func needs(t *testing.T, minor int, what string) {
	t.Helper()
	if isBefore(minor) {
		t.Skipf("releases before 0.%d have no %s", minor, what)
	}
	t.Parallel()
}

func isBefore(minor int) bool {
	for _, commit := range releases[:minor-1] {
		if strings.HasSuffix(*released, commit) {
			return true
		}
	}
	return false
}

// endings are the ways in which a server ends.
var endings = map[string]func(*server){"stop": (*server).stop, "kill": (*server).kill}

func eachEnding(t *testing.T, test func(t *testing.T, end func(*server))) {
	for name, end := range endings {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, end)
		})
	}
}

// underReleased returns a site that the released version has taken over from kine, and written to.
func underReleased(t *testing.T, end func(*server)) *site {
	s := newSite(t)
	underKine(s)
	end(s.serve(*released).write(20))
	return s
}

func (s *site) keelson(args ...string) {
	s.t.Helper()
	s.run(launch.Binary(s.t, keelson), args...)
}

// elsewhere returns a new site that has only a copy of the file.
func (s *site) elsewhere() *site {
	other := newSite(s.t)
	other.ledger = s.clone()
	other.putBack(s.backUp())
	return other
}

// refuses checks that this version does not start, and that it sets no store aside.
func (s *site) refuses(reason string) {
	s.t.Helper()
	v := s.prepare(keelson)
	if v.tryStart() {
		s.t.Fatalf("Keelson starts, want a refusal with %q", reason)
	}
	if !strings.Contains(v.Output(), reason) || len(s.setAside()) > 0 {
		s.t.Fatalf("want a refusal with %q, and no store in %v", reason, s.setAside())
	}
}

func TestVersionsFileBecomesCurrent(t *testing.T) {
	needs(t, 2, "command kine")
	eachEnding(t, func(t *testing.T, end func(*server)) {
		s := underReleased(t, end)
		v := s.serve(keelson)
		s.elsewhere().serve(keelson).kill() // the file is a backup as soon as the server is ready
		v.write(5).stop()
		assert.Equal(t, len(s.setAside()), 0)
		s.serve(kine).write(5).stop()
		s.serve(keelson).kill()
	})
}

func TestVersionsDroppedFileStaysEmpty(t *testing.T) {
	needs(t, 3, "command kine drop")
	s := underReleased(t, (*server).stop)
	s.run(*released, "kine", "drop", "--yes", s.endpoint())
	for range 2 {
		s.serve(keelson).write(5).stop()
		assert.Equal(t, s.database().Query(t, "SELECT COUNT(*) FROM kine WHERE length(value) > 0"), "0")
	}
	s.elsewhere().refuses("its rows were dropped")
}

// Since 0.6 the file has the current keys. So this version restores a copy that the released version has kept, with or without its store.
func TestVersionsCopyIsRestored(t *testing.T) {
	needs(t, 6, "current file")
	eachEnding(t, func(t *testing.T, end func(*server)) {
		s := underReleased(t, (*server).stop)
		s.elsewhere().serve(keelson).write(5).stop()
		backup, backedUp := s.backUp(), s.clone()
		s.serve(*released).write(20).stop() // a stop updates the file, so the copy is older
		end(s.serve(*released).write(5))
		s.putBack(backup)
		s.values = backedUp.values // the revision must not go back
		s.serve(keelson).write(5).stop()
		assert.Equal(t, len(s.setAside()), 1)
	})
}

func TestVersionsOldCopy(t *testing.T) {
	if !isBefore(6) {
		t.Skip("a copy of the file is a backup since 0.6: see TestVersionsCopyIsRestored")
	}
	needs(t, 2, "command kine")
	eachEnding(t, func(t *testing.T, end func(*server)) {
		s := underReleased(t, (*server).stop)
		alone, backup := s.elsewhere(), s.backUp()
		alone.refuses("has only the old data")
		end(s.serve(*released).write(20))

		// Before 0.4 a file never changes after the takeover, so a copy of it is not older.
		if before := s.copyTo(t, t.TempDir()); !isBefore(4) {
			before.putBack(backup)
			before.refusesUntilAccepted()
		}
		end(s.serve(keelson).write(5))
		s.putBack(backup)
		s.refusesUntilAccepted()
	})
}

func (s *site) refusesUntilAccepted() {
	s.t.Helper()
	for range 2 { // a refused start must not change the verdict
		s.refuses("is an older copy")
	}
	s.keelson("kine", "accept", s.endpoint())
	s.serve(keelson).stop()
	s.serve(kine).stop()
}

// histories leave a site as this version does.
var histories = map[string]func(*site, func(*server)){
	"upgraded": func(s *site, end func(*server)) {
		s.serve(*released).write(20).stop()
		end(s.serve(keelson).write(20))
	},
	"taken over": func(s *site, end func(*server)) { end(s.serve(keelson).write(20)) },
	"turned off": func(s *site, end func(*server)) { end(s.serve(keelson, fileOff).write(20)) },
	"dropped": func(s *site, end func(*server)) {
		s.serve(keelson).write(20).stop()
		s.keelson("kine", "drop", "--yes", s.endpoint())
		end(s.serve(keelson).write(20))
	},
}

func eachHistory(t *testing.T, test func(*site)) {
	for name, history := range histories {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			eachEnding(t, func(t *testing.T, end func(*server)) {
				s := newSite(t)
				underKine(s)
				history(s, end)
				test(s)
			})
		})
	}
}

func TestVersionsDowngrade(t *testing.T) {
	needs(t, 2, "command kine")
	eachHistory(t, func(s *site) {
		s.keelson("downgrade", "--data-dir="+s.store())
		for range 2 {
			v := s.serve(*released).write(5)
			if strings.Contains(v.Output(), "cannot mark kine's") {
				s.t.Errorf("the released version cannot use the file: %s", v.Output())
			}
			v.stop()
		}
		s.serve(keelson).write(5).kill()
		assert.Equal(s.t, len(s.setAside()), 0)
	})
}

// TestVersionsWithoutDowngrade allows the released version to refuse, or to serve the current data.
func TestVersionsWithoutDowngrade(t *testing.T) {
	needs(t, 2, "command kine")
	eachHistory(t, func(s *site) {
		v := s.prepare(*released)
		if v.tryStart() {
			v.check().write(5).stop()
		} else {
			s.t.Logf("the released version refuses: %s", v.Tail())
		}
		s.serve(keelson).write(5).kill()
		assert.Equal(s.t, len(s.setAside()), 0)
	})
}

package pg

import (
	"errors"
	"path/filepath"
	"testing"
)

// Service is a database behind a fixed address, which can go back to an earlier state. Its methods fail the test on an error.
type Service struct {
	// Primary is the server that the address leads to now.
	Primary *Server
	tb      testing.TB
	proxy   *Proxy
}

// RunService starts a Service, and closes it when the test ends.
func RunService(tb testing.TB) *Service {
	tb.Helper()
	s := &Service{Primary: Run(tb, Options{}), tb: tb}
	var err error
	s.proxy, err = StartProxy(s.Primary)
	s.check(err)
	tb.Cleanup(func() { _ = s.proxy.Close() })
	return s
}

func (s *Service) check(errs ...error) {
	s.tb.Helper()
	if err := errors.Join(errs...); err != nil {
		s.tb.Fatal(err)
	}
}

// URL returns the fixed address.
func (s *Service) URL() string { return s.proxy.URL(Superuser) }

// Fork makes a promoted standby with the present state. The returned function moves the address there, and cuts all connections.
// The former primary keeps running.
func (s *Service) Fork() (failOver func()) {
	s.tb.Helper()
	standby, err := s.Primary.Standby(s.tb.Context())
	s.check(err)
	s.tb.Cleanup(func() { _ = standby.Close() })
	s.check(standby.Promote(s.tb.Context()))
	return func() { s.MoveTo(standby) }
}

// MoveTo moves the address to a server, and cuts all connections.
func (s *Service) MoveTo(server *Server) {
	s.Primary = server
	s.proxy.Redirect(server)
	s.proxy.Cut()
}

// SwitchOver stops the primary cleanly, and promotes a standby that has all its commits.
func (s *Service) SwitchOver() {
	s.tb.Helper()
	standby, err := s.Primary.Standby(s.tb.Context())
	s.check(err)
	s.tb.Cleanup(func() { _ = standby.Close() })
	s.check(s.Primary.Stop(s.tb.Context()), standby.Promote(s.tb.Context()))
	s.MoveTo(standby)
}

// Dump runs pg_dump. The returned function replaces the dumped objects with pg_restore, while the connections stay open.
func (s *Service) Dump() (putBack func()) {
	s.tb.Helper()
	server := s.Primary
	file, database := filepath.Join(server.dir, "dump"), "--dbname="+server.URL(Superuser)
	_, err := run(s.tb.Context(), server.workspace.command(server.dir, "pg_dump", database, "--format=custom", "--file="+file))
	s.check(err)
	return func() {
		s.tb.Helper()
		_, err := run(s.tb.Context(), server.workspace.command(server.dir, "pg_restore", database, "--clean", "--if-exists", file))
		s.check(err)
	}
}

package pgclient_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"os"
	"os/user"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"
	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

func connect(t *testing.T, source string) (*pgconn.PgConn, error) {
	config, _, err := pgclient.Parse(source)
	if err != nil {
		return nil, err
	}
	config.LookupFunc = func(_ context.Context, host string) ([]string, error) {
		if host != "127.0.0.1" {
			return nil, fmt.Errorf("the name %s was looked up", host)
		}
		return []string{host}, nil
	}
	c, err := pgconn.ConnectConfig(await.Context(t), config)
	if err == nil {
		t.Cleanup(func() { _ = c.Conn().Close() })
	}
	return c, err
}

func mustConnect(t *testing.T, source string) *pgconn.PgConn {
	t.Helper()
	c, err := connect(t, source)
	assert.OK(t, err)
	return c
}

// Each parameter of libpq works, is ignored, or is refused by name.
func TestLibpqParameters(t *testing.T) {
	db := pg.Run(t, pg.Options{TLS: true})
	plain, secure := db.URL("postgres"), db.TLSPasswordURL("postgres")
	_, port, _ := net.SplitHostPort(db.Address())

	t.Run("accepted", func(t *testing.T) {
		for p := range strings.FieldsSeq(`keepalives=0 keepalives_idle=30 keepalives_interval=0 keepalives_count=9 gssencmode=disable gssencmode=prefer
			load_balance_hosts=random hostaddr=127.0.0.1 hostaddr= client_encoding=auto replication=false requiressl=1 sslcompression=1 gsslib=gssapi
			gssdelegation=1 sslkeylogfile=none oauth_scope=a scram_client_key=a requirepeer=nobody ssl_min_protocol_version=TLSv1.3`) {
			if _, err := connect(t, secure+"&"+p); err != nil {
				t.Errorf("%s: %v", p, err)
			}
		}
	})
	t.Run("refused", func(t *testing.T) {
		for p := range strings.FieldsSeq(`gssencmode=require replication=database hostaddr=db hostaddr=127.0.0.1,127.0.0.1 keepalives_idle=1m
			load_balance_hosts=yes ssl_min_protocol_version=1.2 sslcrl=/nonexistent sslcrldir=` + t.TempDir()) {
			name, _, _ := strings.Cut(p, "=")
			_, err := connect(t, secure+"&"+p)
			assert.Fails(t, err, name+" in the database's URL")
		}
		t.Setenv("PGGSSENCMODE", "require")
		_, err := connect(t, secure)
		assert.Fails(t, err, "gssencmode in")
	})
	t.Run("hostaddr", func(t *testing.T) {
		t.Setenv("PGPASSWORD", db.Password())
		t.Setenv("PGHOST", t.TempDir()) // instead of the machine's own directory of sockets
		_, refusing, _ := net.SplitHostPort(pg.RunRefuser(t, db, "57P03", "starting").Address())
		for _, source := range []string{
			"postgres://postgres@/postgres?hostaddr=127.0.0.1&port=" + port,
			"user=postgres hostaddr=127.0.0.1,127.0.0.1 port=" + refusing + "," + port,
			"user=postgres host=a.invalid,a.invalid hostaddr=127.0.0.1,127.0.0.1 port=" + refusing + "," + port,
			"user=postgres host=localhost hostaddr=127.0.0.1 sslmode=verify-full sslrootcert=" + db.TLSFiles().CA + " port=" + port,
		} {
			if _, ok := mustConnect(t, source).Conn().(*tls.Conn); !ok {
				t.Errorf("%s: the connection has no TLS", source)
			}
		}
		_, err := connect(t, secure+"&host=a.invalid&hostaddr=127.0.0.1")
		assert.Fails(t, err, "not a.invalid") // the certificate must match the name
	})
	t.Run("socket options", func(t *testing.T) {
		for params, want := range map[string]string{
			"": "[1 5 2 3 10000]",
			"&keepalives_idle=30&keepalives_interval=7&keepalives_count=9&tcp_user_timeout=1234": "[1 30 7 9 1234]",
			"&keepalives=0": "[0 ",
		} {
			if got := socketOptions(t, mustConnect(t, plain+params).Conn()); !strings.HasPrefix(got, want) {
				t.Errorf("%q: got %s, want %s", params, got, want)
			}
		}
	})
	t.Run("TLS", func(t *testing.T) {
		state := mustConnect(t, secure+"&ssl_max_protocol_version=TLSv1.2").Conn().(*tls.Conn).ConnectionState()
		assert.Equal(t, state.Version, tls.VersionTLS12)
		_ = mustConnect(t, plain+"&sslmode=allow&requiressl=1").Conn().(*tls.Conn)
		cert := state.PeerCertificates[0]
		mustConnect(t, secure+"&sslcrl="+revoke(t, cert, testcert.SelfSigned("another").Certificate))
		file := revoke(t, cert, cert)
		for _, p := range []string{"&sslcrl=" + file, "&sslcrldir=" + filepath.Dir(file)} {
			_, err := connect(t, secure+p)
			assert.Fails(t, err, "is revoked")
		}
	})
	t.Run("requirepeer", func(t *testing.T) {
		dir, err := os.Stat(db.DataDir())
		assert.OK(t, err)
		owner, err := user.LookupId(fmt.Sprint(dir.Sys().(*syscall.Stat_t).Uid))
		assert.OK(t, err)
		mustConnect(t, db.SocketURL("postgres")+"&requirepeer="+owner.Username)
		_, err = connect(t, db.SocketURL("postgres")+"&requirepeer=root") // Postgres never runs as root
		assert.Fails(t, err, "not as root")
	})
	t.Run("application_name", func(t *testing.T) {
		assert.Equal(t, mustConnect(t, plain+"&fallback_application_name=b").ParameterStatus("application_name"), "b")
		assert.Equal(t, mustConnect(t, plain+"&fallback_application_name=b&application_name=a").ParameterStatus("application_name"), "a")
	})
}

func TestLoadBalanceHosts(t *testing.T) {
	first := map[string]bool{}
	for range 100 { // the chance to miss a host is 2^-99
		config, _, err := pgclient.Parse("postgres://a:1,b:2/d?load_balance_hosts=random")
		assert.OK(t, err)
		first[fmt.Sprint(config.Host, config.Port, config.TLSConfig != nil, config.Fallbacks[0].Host)] = true
	}
	assert.Equal(t, fmt.Sprint(first), "map[a1 truea:true b2 trueb:true]")
}

func socketOptions(t *testing.T, c net.Conn) string {
	raw, err := c.(*net.TCPConn).SyscallConn()
	assert.OK(t, err)
	var values []int
	assert.OK(t, raw.Control(func(fd uintptr) {
		on, _ := unix.GetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_KEEPALIVE)
		values = append(values, on)
		for _, option := range []int{unix.TCP_KEEPIDLE, unix.TCP_KEEPINTVL, unix.TCP_KEEPCNT, unix.TCP_USER_TIMEOUT} {
			v, _ := unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, option)
			values = append(values, v)
		}
	}))
	return fmt.Sprint(values)
}

// revoke writes a revocation list in the name of the certificate's issuer, and returns its path.
func revoke(t *testing.T, cert, listed *x509.Certificate) string {
	file := filepath.Join(t.TempDir(), "0123abcd.r0")
	assert.OK(t, os.WriteFile(file, []byte(testcert.Root(cert.Issuer.CommonName).RevocationList(listed)), 0o600))
	return file
}

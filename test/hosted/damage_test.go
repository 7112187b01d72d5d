package hosted

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/test/kit/agetest"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// newBare starts one host without a continuous backup.
func newBare(t *testing.T, flags ...string) *mishap {
	m := &mishap{t: t, metrics: "http://" + ports.Address(t)}
	flags = append(flags, "--listen-metrics-urls="+m.metrics, "--idle-time=50ms", "--data-dir=data")
	m.Site = Run(t, Options{Flags: flags})
	return m
}

// customer creates a store, and returns the flags of its client.
func (m *mishap) customer(name string) string {
	m.create(name)
	assert.OK(m.t, m.Save(name, m.CA.Client(name)))
	return m.as(name) + " --dial-timeout=1m --command-timeout=1m"
}

// customersView returns a condition as the store's customer sees it, once it has the text in its remedy.
func (m *mishap) customersView(store, name, remedy string) (found shownCondition) {
	m.t.Helper()
	await.Success(m.t, name+" for the customer", func(context.Context) error {
		var status struct{ Conditions []shownCondition }
		assert.OK(m.t, json.Unmarshal([]byte(m.wantWithheld(store)), &status))
		for _, found = range status.Conditions {
			if found.Name == name && strings.Contains(found.Remedy, remedy) {
				return nil
			}
		}
		return fmt.Errorf("got %+v", status)
	})
	return found
}

// damage changes the value "sound" of the key app/web, and lets the store notice.
func (m *mishap) damage(store, client string) {
	data := m.dataOf(store)
	m.whileStopped(func() error {
		if m.db != nil {
			_, err := m.db.Primary.Query(m.t.Context(), "UPDATE "+filepath.Base(data)+".log SET value = 'Sound' WHERE value = 'sound'")
			return err
		}
		path := datadir.Database.In(data)
		return os.WriteFile(path, bytes.ReplaceAll(nodetest.Must[[]byte](m.t)(os.ReadFile(path)), []byte("sound"), []byte("Sound")), 0o600)
	})
	if out, err := m.shell("keelson get app/web" + client); err == nil {
		m.t.Fatalf("the value is not damaged: %s", out)
	} else if strings.Contains(err.Error(), filepath.Base(data)) {
		m.t.Errorf("the customer sees the store's location: %v", err)
	}
	m.awaitUnloaded()
	m.whileStopped(func() error { return nil })
}

func TestProviderHealsFromEncryptedBackup(t *testing.T) {
	t.Parallel()
	recipient, key := agetest.Key(t)
	m := newMishap(t, 2, "--idle-time=50ms", "--backup-recipient="+recipient, "--bcrypt-cost=4")
	root := m.customer("root")
	m.paste("keelson put app/web sound" + root)
	conn, ctx := nodetest.Must[*grpc.ClientConn](t)(m.Dial(0, m.CA.Client("root"))), t.Context()
	auth := pb.NewAuthClient(conn)
	for _, user := range []string{"root", "guest"} {
		nodetest.Must[*pb.AuthUserAddResponse](t)(auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: user, Password: "pw"}))
	}
	nodetest.Must[*pb.AuthUserGrantRoleResponse](t)(auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}))
	nodetest.Must[*pb.AuthEnableResponse](t)(auth.AuthEnable(ctx, new(pb.AuthEnableRequest)))
	nodetest.AwaitBackup(t, m.folder("root"), m.mustPut(0, "root"))
	assert.OK(t, conn.Close())
	m.damage("root", root)

	if c := m.customersView("root", "damaged_value", "provider"); !strings.Contains(c.Text, "app/web") || c.Command != "" {
		t.Errorf("the customer sees %+v", c)
	}
	if out, _ := m.shell("keelson status --user=guest:pw" + root); !strings.Contains(out, "damaged_value") || strings.Contains(out, "app/web") {
		t.Errorf("a user without rights sees:\n%s", out)
	}
	var damaged shownCondition
	await.Until(t, "the command", func() bool { damaged = m.see("damaged_value", "root"); return damaged.Command != "" })
	assert.OK(t, os.Symlink(key, m.File("host0/KEY_FILE")))
	m.follow(damaged, operating{})
	m.seeEnd("damaged_value", "root")
	m.paste("keelson get app/web" + root + " | grep sound")
	m.awaitUnloaded()
}

func TestDamageWithoutBackup(t *testing.T) {
	t.Parallel()
	m := newBare(t)
	red := m.customer("red")
	m.paste("keelson put app/web sound" + red)
	m.mustPut(0, "red")
	m.paste("keelson snapshot save red.db" + red)
	m.run("restore red --from red.db") // otherwise the Raft log would heal the value
	m.damage("red", red)
	damaged := m.see("damaged_value", "red")
	if damaged.Command != "" {
		t.Errorf("the provider sees %+v", damaged)
	}
	if c := m.customersView("red", "damaged_value", "value for good"); c.Command != "" {
		t.Errorf("the customer sees %+v", c)
	}
	m.paste("keelson del app/web" + red)
	m.paste("keelson get app/ --prefix" + red)
	m.follow(damaged, operating{way: 1, choices: []string{"BACKUP", "red.db"}})
	m.paste("keelson store heal red --from red.db" + m.as("admin")) // an administrator's certificate works too
	m.seeEnd("damaged_value", "red")
	m.run("suspend red")
	for name, want := range map[string]string{"red": "accepts no clients", "rot": "there is no store"} {
		if out, err := m.Command(t.Context(), "heal", name, "--from=red.db"); err == nil || !strings.Contains(out, want) {
			t.Errorf("store heal %s: %s", name, out)
		}
	}
}

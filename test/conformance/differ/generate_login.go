package differ

import (
	"fmt"
	"strings"
)

// GenerateWithTokens is like Generate, with authentication on. Requests come from several users and from an anonymous client.
func GenerateWithTokens(seed uint64, n int) []Step { return generateWithAuth(seed, n, nil) }

// GenerateWithJWT is like GenerateWithTokens, for JWTs. All users log in again after each change of users or roles.
func GenerateWithJWT(seed uint64, n int) []Step { return generateWithAuth(seed, n, everybodyLogsIn()) }

// generateWithAuth returns a script with authentication on. It appends afterChange to each step that calls the Auth service.
func generateWithAuth(seed uint64, n int, afterChange Step) []Step {
	g := newGenerator(seed)
	g.forward = true // avoid empty ranges: etcd's permission check for them depends on the order of the grants
	steps := make([]Step, 0, n+10)
	steps = append(steps, Step{"grant 10000 id=1"}, Step{"grant 20000 id=2"})
	for _, key := range []string{"a", "aa", "b", "b/1", "c"} {
		steps = append(steps, Step{"put " + key + " v0 lease=" + pick(g, "0", "0", "1", "2")})
	}
	steps = append(steps, enableAuth())
	for range n {
		s := g.stepOfSomebody()
		if strings.Contains(s[0], "call Auth.") {
			s = append(s, afterChange...)
		}
		steps = append(steps, s)
	}
	return append(steps, asUser("auditor", everyAuth()), asUser("auditor", finalStep()))
}

// enableAuth creates users and roles, enables authentication and logs everyone in.
// Only the users "reader" and "auditor" keep watches open, because their permissions never change. This avoids a known difference:
// when a user loses a permission, Keelson ends the affected watches and etcd does not.
func enableAuth() Step {
	s := Step{
		"call Auth.RoleAdd name=readers",
		`call Auth.RoleGrantPermission name=readers perm.permType=read perm.key=a perm.range_end=c`,
		"call Auth.RoleAdd name=r",
		`call Auth.RoleGrantPermission name=r perm.permType=readwrite perm.key=a perm.range_end=b0`,
		"call Auth.RoleAdd name=s",
		`call Auth.RoleGrantPermission name=s perm.permType=read perm.key="\x00" perm.range_end="\x00"`,
		`call Auth.RoleGrantPermission name=s perm.permType=write perm.key=b`,
	}
	for _, of := range [][2]string{{"root", "root"}, {"auditor", "root"}, {"reader", "readers"}, {"u", "r"}, {"v", "s"}} {
		s = append(s, "call Auth.UserAdd password=p name="+of[0], fmt.Sprintf("call Auth.UserGrantRole user=%s role=%s", of[0], of[1]))
	}
	return append(append(s, "call Auth.AuthEnable"), everybodyLogsIn()...)
}

func everybodyLogsIn() Step {
	return Step{"login auditor p", "login reader p", "login root p", "login u p", "login v p"}
}

func asUser(user string, s Step) Step {
	played := make(Step, 0, len(s))
	for _, command := range s {
		played = append(played, "as "+user+" "+command)
	}
	return played
}

func (g *generator) somebody() string {
	return pick(g, "auditor", "auditor", "root", "root", "reader", "u", "u", "u", "v", "v", "v", "nobody")
}

func (g *generator) stepOfSomebody() Step {
	switch n := g.IntN(40); {
	case n < 3:
		// No login has the empty password, which only etcd accepts. TestEmptyPassword compares that.
		return Step{"login " + g.user() + pick(g, " p", " p", " q", " wrong")}
	case n == 3:
		return g.toggleAuth()
	}
	s := g.step()
	verb, rest, _ := strings.Cut(s[0], " ")
	switch verb {
	case "watch":
		if g.oneIn(3) {
			name, _, _ := strings.Cut(rest, " ")
			return asUser(g.somebody(), append(s, "cancel "+name))
		}
		return asUser(pick(g, "auditor", "reader"), s)
	case "cancel", "cancelid", "closestream", "progress":
		return asUser(pick(g, "auditor", "reader"), s)
	case "call":
		// Send half of these calls as the user "auditor", who has the role root.
		// Always use "auditor" if the call sets a password that is too long ("p*73" means 73 bytes). A caller without permission would
		// get different errors from the two servers: etcd checks the password before the caller's permission, and Keelson does not.
		if g.oneIn(2) || strings.Contains(s[0], "p*73") {
			return asUser("auditor", s)
		}
	}
	return asUser(g.somebody(), s)
}

// toggleAuth turns authentication off for a few requests. This invalidates the earlier tokens.
func (g *generator) toggleAuth() Step {
	s := Step{"as auditor closestream default", "as auditor closestream s2", "as auditor closestream s3",
		"as reader closestream default", "as reader closestream s2", "as reader closestream s3",
		"as " + g.somebody() + " call Auth.AuthDisable", "as auditor call Auth.AuthDisable"}
	for range g.IntN(3) {
		s = append(s, "as "+g.somebody()+" "+g.put(), "as "+g.somebody()+" "+g.rangeCommand())
	}
	s = append(s, "as "+g.somebody()+" call Auth.AuthEnable", "as "+g.somebody()+" "+g.put(), "as "+g.somebody()+" "+g.rangeCommand())
	return append(s, everybodyLogsIn()...)
}

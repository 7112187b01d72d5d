package differ

import "github.com/keelson-io/keelson/test/conformance/script"

// The next two functions return the user and role names for scripts. The lists are short, so that requests often use the same name.
// The empty name is invalid.
func users() []string { return []string{"u", "v", "root", `"\x00"`, `""`} }
func roles() []string { return []string{"r", "s", "root", "é", `""`} }

func (g *generator) user() string { return pick(g, users()...) }
func (g *generator) role() string { return pick(g, roles()...) }

// password returns a plain, hashed, invalid or missing password argument.
func (g *generator) password() string {
	return pick(g, "", " password=p", " password=q", " password=p*73", " hashedPassword=aGFzaA==", ` hashedPassword="no base64!"`)
}

// permissionRange returns the arguments "key=" and "range_end=" of a permission. It puts prefix before each argument's name.
// Most of the ranges are valid.
func (g *generator) permissionRange(prefix string) string {
	line := ""
	if !g.oneIn(20) {
		line += " " + prefix + "key=" + script.Quote([]byte(pick(g, "a", "b", "b", "c", "\x00")))
	}
	if !g.oneIn(3) {
		line += " " + prefix + "range_end=" + script.Quote([]byte(pick(g, "\x00", "c", "d", "\xff", "a\x00")))
	}
	return line
}

// auth returns a request about users or roles. It never turns authentication on or off.
func (g *generator) auth() Step {
	switch g.IntN(14) {
	case 0, 1:
		return Step{"call Auth.UserAdd name=" + g.user() + g.password() + g.flags(3, "options.no_password=true")}
	case 2:
		return Step{"call Auth.UserDelete name=" + g.user()}
	case 3:
		return Step{"call Auth.UserChangePassword name=" + g.user() + g.password()}
	case 4, 5:
		return Step{"call Auth.UserGrantRole user=" + g.user() + " role=" + g.role()}
	case 6:
		return Step{"call Auth.UserRevokeRole name=" + g.user() + " role=" + g.role()}
	case 7:
		return Step{"call Auth.RoleAdd name=" + g.role()}
	case 8:
		return Step{"call Auth.RoleDelete role=" + g.role()}
	case 9, 10, 11:
		if g.oneIn(20) {
			return Step{"call Auth.RoleGrantPermission name=" + g.role()}
		}
		kind := " perm.permType=" + pick(g, "read", "write", "readwrite", "7")
		return Step{"call Auth.RoleGrantPermission name=" + g.role() + kind + g.permissionRange("perm.")}
	case 12:
		return Step{"call Auth.RoleRevokePermission role=" + g.role() + g.permissionRange("")}
	}
	return Step{pick(g, "call Auth.UserGet name="+g.user(), "call Auth.RoleGet role="+g.role(),
		"call Auth.UserList", "call Auth.RoleList", "call Auth.AuthStatus")}
}

// everyAuth reads every user and role that a script can create.
func everyAuth() Step {
	all := Step{"call Auth.AuthStatus", "call Auth.UserList", "call Auth.RoleList"}
	for _, name := range users() {
		all = append(all, "call Auth.UserGet name="+name)
	}
	for _, name := range roles() {
		all = append(all, "call Auth.RoleGet role="+name)
	}
	return all
}

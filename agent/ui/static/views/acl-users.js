// The names of tokens, policies and roles, and what uses a policy or a role.

import { withQuery } from "../address.js";
import { call, part } from "../api.js";

export const titleOf = (kind, { Name, Description, AccessorID }) =>
  kind === "token"
    ? `the token ${Description ? `"${Description}" (${AccessorID})` : AccessorID}`
    : `the ${kind} ${Name}`;

/** Resolves to one sentence for each token, role and binding rule that has the policy or role. */
export async function usersOf(kind, row) {
  const [tokens, roles, rules] = await Promise.all([
    call("GET", withQuery("acl/tokens", { [kind]: row.ID })),
    kind === "policy" ? call("GET", withQuery("acl/roles", { policy: row.ID })) : [],
    call("GET", "acl/binding-rules"),
  ]);
  const users = [
    ...roles.map((role) => titleOf("role", role)),
    ...rules
      .filter((rule) => rule.BindType === kind && rule.BindName === row.Name)
      .map((rule) => `a binding rule of ${rule.AuthMethod}`),
    ...tokens.map((token) => titleOf("token", token)),
  ];
  return users.map((user) => `The ${kind} ${row.Name} is used by ${user}.`);
}

/** The confirmation of an undo or a rollback, if one of its `changes` deletes a policy. */
export function policyConfirmation(changes) {
  const deleted = changes.filter(({ Kind, Action }) => Kind === "policy" && Action === "delete");
  async function users({ Name }) {
    const policy = await call("GET", `acl/policy/name/${part(Name)}`);
    return policy ? usersOf("policy", policy) : [];
  }
  return (
    deleted.length > 0 && {
      effect: "This deletes a policy. The tokens and roles that have it lose its rules at once, also its denies.",
      findDependents: async () => (await Promise.all(deleted.map(users))).flat(),
    }
  );
}

// Preloaded, this hides parts of nftables: it garbles their names on the way to the kernel. Each
// file in the directory HIDDEN names an expression, or the family `bridge`.
#define _GNU_SOURCE
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include <linux/netfilter.h>
#include <linux/netfilter/nf_tables.h>
#include <linux/netfilter/nfnetlink.h>
#include <linux/netlink.h>

static int is_hidden(const char *name) {
  char path[4096];
  snprintf(path, sizeof path, "%s/%s", HIDDEN, name);
  return access(path, F_OK) == 0;
}

// Follows a path of attribute types, which ends with 0.
static void garble(char *at, char *end, const int *path) {
  if (*path == 0) {
    if (is_hidden(at)) *at = '?';
    return;
  }
  while (at < end) {
    struct nlattr *attribute = (void *)at;
    if ((attribute->nla_type & NLA_TYPE_MASK) == *path)
      garble(at + NLA_HDRLEN, at + attribute->nla_len, path + 1);
    at += NLA_ALIGN(attribute->nla_len);
  }
}

ssize_t send(int fd, const void *bytes, size_t len, int flags) {
  static const int names[] = {NFTA_RULE_EXPRESSIONS, NFTA_LIST_ELEM, NFTA_EXPR_NAME, 0};
  int protocol = 0;
  getsockopt(fd, SOL_SOCKET, SO_PROTOCOL, &protocol, &(socklen_t){sizeof protocol});
  int left = protocol == NETLINK_NETFILTER ? len : 0;
  for (struct nlmsghdr *one = (void *)bytes; NLMSG_OK(one, left); one = NLMSG_NEXT(one, left)) {
    struct nfgenmsg *header = NLMSG_DATA(one);
    if (NFNL_SUBSYS_ID(one->nlmsg_type) != NFNL_SUBSYS_NFTABLES) continue;
    if (header->nfgen_family == NFPROTO_BRIDGE && is_hidden("bridge")) header->nfgen_family = AF_IPX;
    if (NFNL_MSG_TYPE(one->nlmsg_type) == NFT_MSG_NEWRULE)
      garble((char *)(header + 1), (char *)one + one->nlmsg_len, names);
  }
  return sendto(fd, bytes, len, flags, NULL, 0);
}
